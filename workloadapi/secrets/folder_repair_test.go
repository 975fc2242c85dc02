package secrets

import (
	"os"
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
