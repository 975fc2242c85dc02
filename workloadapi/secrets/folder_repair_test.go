package secrets

import (
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

func TestRemovedFilesReturnUnlessWithdrawn(t *testing.T) {
	f := newFolder(t.TempDir())
	f.Apply(state(`{"user":"a","port":1}`, time.Time{}))
	wantFiles(t, f, "a1", 1)
	if err := os.RemoveAll(f.Dir); err != nil {
		t.Fatal(err)
	}
	wantFiles(t, f, "a1", 1)

	if err := os.RemoveAll(f.Dir); err != nil {
		t.Fatal(err)
	}
	f.Fail(identity.ErrDenied)
	wantFiles(t, f, "", 0)
}

func TestOutdatedFileEndsWithItsVersion(t *testing.T) {
	for how, end := range map[string]func(*Folder){
		"expired":   func(*Folder) { time.Sleep(time.Hour) },
		"destroyed": func(f *Folder) { f.EndOutdated("shop/a") },
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newFolder(t.TempDir())
			wantAfterFailure := func(want string) {
				t.Helper()
				_, err := f.Sync()
				got, _ := os.ReadFile(f.Dir + "/user")
				if delivered := f.Delivered()["user"]; err == nil || string(got) != want || string(delivered) != want {
					t.Fatalf("%s: the file has %q, %q counts as delivered, and the error is %v: want %q and an error",
						how, got, delivered, err, want)
				}
			}
			f.Apply(state(`{"user":"a","port":1}`, time.Now().Add(time.Hour)))
			wantFiles(t, f, "a1", 1)

			if err := os.MkdirAll(f.Dir+"/..data.next/in-the-way", 0o700); err != nil {
				t.Fatal(err)
			}
			f.Apply(state(`{"user":"b","port":2}`, time.Time{}))
			wantAfterFailure("a")
			end(f)
			wantAfterFailure("")

			if err := os.RemoveAll(f.Dir + "/..data.next"); err != nil {
				t.Fatal(err)
			}
			wantFiles(t, f, "b2", 1)
		})
	}
}

func TestReplacedVersionGoesThoughWritesFail(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFolder(t.TempDir())
		f.Apply(state(`{"user":"a","port":1}`, time.Time{}))
		wantFiles(t, f, "a1", 1)
		replaced := must(filepath.EvalSymlinks(f.Dir + "/user"))
		f.Apply(state(`{"user":"b","port":2}`, time.Time{}))
		wantFiles(t, f, "b2", 2)

		if err := os.MkdirAll(f.Dir+"/..data.next/in-the-way", 0o700); err != nil {
			t.Fatal(err)
		}
		f.Apply(state(`{"user":"c","port":3}`, time.Time{}))
		for _, want := range []string{"a", "b"} {
			_, err := f.Sync()
			if got, _ := os.ReadFile(replaced); err == nil || string(got) != want {
				t.Errorf("the first version's path has %q, and the error is %v: want %q and an error", got, err, want)
			}
			time.Sleep(readersTime)
		}
	})
}
