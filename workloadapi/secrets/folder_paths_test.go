package secrets

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi/files"
)

func restarted(dir string) *Folder {
	f := newFolder(dir)
	f.Restore()
	return f
}

func newestGeneration(f *Folder) string {
	return must(filepath.EvalSymlinks(filepath.Join(f.Dir, files.DataLink)))
}

func TestRenewalKeepsTheDirectoryAndRecordsTheExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// The directory is as release 0.6.0 writes it, plus what a crash during a renewal leaves.
		dir := must(filepath.EvalSymlinks(t.TempDir()))
		at := dir + "/..at-ABCDEFGHIJKL"
		err := errors.Join(os.Mkdir(at, 0o700), os.Chmod(at, 0o755), os.Symlink(filepath.Base(at), dir+"/..data"),
			os.WriteFile(at+"/.ends.json.next", []byte("{"), 0o600))
		for name, data := range map[string][]byte{
			"user": []byte("a"), "port": []byte("1"), endsFile: must(os.ReadFile("testdata/ends.json")),
		} {
			err = errors.Join(err, os.WriteFile(at+"/"+name, data, 0o600), os.Symlink("..data/"+name, dir+"/"+name))
		}
		if err != nil {
			t.Fatal(err)
		}
		for range 3 {
			f := restarted(dir)
			wantFiles(t, f, "a1", 1)
			renewed := state(`{"user":"a","port":1}`, time.Time{})
			renewed.Until = time.Now().Add(time.Hour)
			f.Apply(renewed)
			wantFiles(t, f, "a1", 1)
			if got := newestGeneration(f); got != at {
				t.Fatalf("the files are in %s, want %s", got, at)
			}
			time.Sleep(59 * time.Minute)
		}
		time.Sleep(time.Minute)
		wantFiles(t, restarted(dir), "", 0)
	})
}

func TestCachedPathLeadsToTheNewValueForFiveMinutes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFolder(t.TempDir())
		f.Apply(state(`{"user":"a","port":1}`, time.Time{}))
		wantFiles(t, f, "a1", 1)
		cached, start := newestGeneration(f)+"/user", time.Now()
		wantAtNextSync := func(after time.Duration, want string) {
			t.Helper()
			time.Sleep(must(f.Sync()))
			wantFiles(t, f, "b2", 1)
			if got, err := os.ReadFile(cached); string(got) != want || time.Since(start) != after {
				t.Fatalf("got %q (%v) after %v, want %q after %v", got, err, time.Since(start), want, after)
			}
		}
		f.Apply(state(`{"user":"b","port":2}`, time.Time{}))
		wantAtNextSync(readersTime, "b")
		f = restarted(f.Dir)
		wantAtNextSync(2*readersTime, "b")
		wantAtNextSync(readersTime+5*time.Minute, "")
	})
}

// Programs watch ..data to learn of a change.
func TestWithdrawalMakesAGeneration(t *testing.T) {
	f := newFolder(t.TempDir())
	f.Apply(state(`{"user":"a","port":1}`, time.Time{}))
	wantFiles(t, f, "a1", 1)
	before := newestGeneration(f)
	f.Fail(identity.ErrDenied)
	wantFiles(t, f, "", 0)
	if got := newestGeneration(f); got == before {
		t.Errorf("the newest generation is still %s, want a new one", got)
	}
}

// A crash before the new generation is in place must not extend the old value.
func TestNewValueLeavesTheOldExpiryAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFolder(t.TempDir())
		f.Apply(state(`{"user":"a","port":1}`, time.Now().Add(time.Hour)))
		wantFiles(t, f, "a1", 1)
		path := filepath.Join(newestGeneration(f), endsFile)
		want := string(must(os.ReadFile(path)))
		f.Apply(state(`{"user":"b","port":1}`, time.Time{}))
		wantFiles(t, f, "b1", 2)
		if got := string(must(os.ReadFile(path))); got != want {
			t.Errorf("the old value's expiry is %s, want %s", got, want)
		}
	})
}
