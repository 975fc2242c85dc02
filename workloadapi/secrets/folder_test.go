package secrets

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
)

func newFolder(dir string) *Folder {
	return &Folder{Dir: dir, Mode: 0o600, Set: NewSet([]Item{
		{Selector{"shop/a", "user"}, "user", nil}, {Selector{"shop/a", "port"}, "port", nil},
	})}
}

func state(value string, end time.Time) State {
	return State{Name: "shop/a", Secret: &secretv1.Secret{Value: []byte(value), ExpiresAt: api.TimeToWire(end)}}
}

// wantFiles checks what a program reads, and how many generations have the file user.
func wantFiles(t *testing.T, f *Folder, want string, generations int) {
	t.Helper()
	_, err := f.Sync()
	user, _ := os.ReadFile(filepath.Join(f.Dir, "user"))
	port, _ := os.ReadFile(filepath.Join(f.Dir, "port"))
	all, _ := filepath.Glob(filepath.Join(f.Dir, "..at-*", "user"))
	all = slices.DeleteFunc(all, func(path string) bool { return !must(os.Lstat(filepath.Dir(path))).IsDir() })
	if got := string(user) + string(port); err != nil || got != want || len(all) != generations {
		t.Fatalf("%q in %d generations, %v: want %q in %d", got, len(all), err, want, generations)
	}
}

func TestFolder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFolder(t.TempDir())
		f.Apply(state(`{"user":"a","port":1}`, time.Time{}))
		wantFiles(t, f, "a1", 1)
		f.Apply(state(`{"user":"b"}`, time.Time{})) // never one version's user with another's port
		wantFiles(t, f, "", 0)
		f.Apply(state(`{"user":"b","port":2}`, time.Time{}))
		wantFiles(t, f, "b2", 1)
		f.Apply(state(`{"user":"c","port":3}`, time.Now().Add(time.Hour)))
		wantFiles(t, f, "c3", 2)
		time.Sleep(readersTime)
		wantFiles(t, f, "c3", 1)

		f = newFolder(f.Dir)
		f.Restore()
		f.Fail(identity.ErrUnavailable)
		wantFiles(t, f, "c3", 1)
		time.Sleep(time.Hour)
		wantFiles(t, f, "", 0)

		f.Apply(State{Name: "shop/a", Until: time.Now().Add(time.Minute)})
		f.Apply(state(`{"user":"d","port":4}`, time.Time{}))
		wantFiles(t, f, "d4", 1)
		time.Sleep(time.Minute)
		f = newFolder(f.Dir)
		f.Restore()
		wantFiles(t, f, "", 0)
	})
}

// Every change makes a generation. A program that opened a value before must read it on, until it is withdrawn.
func TestWithdrawalReachesOldReaders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFolder(t.TempDir())
		f.Apply(state(`{"user":"a","port":1}`, time.Time{}))
		wantFiles(t, f, "a1", 1)
		user, err := os.Open(filepath.Join(f.Dir, "user"))
		if err != nil {
			t.Fatal(err)
		}
		defer user.Close()
		wantOpen := func(want byte) {
			t.Helper()
			got := []byte{'?'}
			if _, err := user.ReadAt(got, 0); err != nil || got[0] != want {
				t.Fatalf("the open file has %q, %v: want %q", got, err, want)
			}
		}
		f.Apply(state(`{"user":"a","port":2}`, time.Time{}))
		wantFiles(t, f, "a2", 2)
		f = newFolder(f.Dir)
		f.Restore()
		wantFiles(t, f, "a2", 1)
		time.Sleep(readersTime)
		wantFiles(t, f, "a2", 1)
		wantOpen('a')
		f.Fail(identity.ErrDenied)
		wantFiles(t, f, "", 0)
		wantOpen(0)
	})
}

func TestEndsFile(t *testing.T) {
	sample, _ := os.ReadFile("testdata/ends.json")
	f := newFolder(t.TempDir())
	f.Apply(State{Name: "shop/a", Until: time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC)})
	f.Apply(state(`{"user":"a","port":1}`, time.Date(2099, 1, 1, 0, 0, 0, 0, time.UTC)))
	wantFiles(t, f, "a1", 1)
	path := filepath.Join(f.Dir, endsFile)
	if got, err := os.ReadFile(path); err != nil || !bytes.Equal(got, sample) {
		t.Fatalf("it is written as %s, %v", got, err)
	}
	if err := os.WriteFile(path, bytes.Replace(sample, []byte(":1,"), []byte(":2,"), 1), 0o600); err != nil {
		t.Fatal(err)
	}
	f = newFolder(f.Dir)
	f.Restore()
	wantFiles(t, f, "", 0)
}

func TestAnyFieldCanBeSelected(t *testing.T) {
	value := []byte(`{"A:b":1, "a b#/é":2, "a=b,\n":3, "5%":4, "%41":5, "A":6}`)
	for field, want := range map[string]string{
		"A:b": "1", "a b#/é": "2", "a%3Db%2C%0A": "3", "5%": "4", "%41": "5", "a:b": "",
	} {
		if got, err := must(ParseSelector("n#" + field)).Pick(value); string(got) != want {
			t.Errorf("%s: %q, %v", field, got, err)
		}
	}
}

func FuzzSelector(f *testing.F) {
	for _, bad := range []string{"", "#a", "a#", "a#b\n", "../a", "a\n", "a#\xff", "shоp/a"} {
		if _, err := ParseSelector(bad); !errors.Is(err, identity.ErrInvalid) {
			f.Errorf("%q: %v", bad, err)
		}
	}
	for _, value := range []string{`{"b":"s3cret"}`, `{"b":null}`, `null`, `s3cret`, `["s3cret"]`} {
		f.Add("shop/a#b", []byte(value))
	}
	f.Fuzz(func(t *testing.T, text string, value []byte) {
		sel, err := ParseSelector(text)
		if err != nil {
			return
		}
		_, err = sel.Pick(value)
		if sel.String() != text ||
			err != nil && strings.Contains(err.Error(), "s3cret") != strings.Contains(text, "s3cret") {
			t.Errorf("%q is read as %q, %v", text, sel, err)
		}
	})
}

func TestEndsFileWithALease(t *testing.T) {
	f := &Folder{Dir: t.TempDir(), Mode: 0o600, Set: NewSet([]Item{{Selector{Name: shop}, "user", nil}})}
	f.Apply(State{Name: shop, Secret: &secretv1.Secret{Id: "lease", Value: []byte("a")}})
	wantFiles(t, f, "a", 1)
	got, sample := must(os.ReadFile(filepath.Join(f.Dir, endsFile))), must(os.ReadFile("testdata/ends-lease.json"))
	if !bytes.Equal(got, sample) {
		t.Errorf("it is written as %s", got)
	}
}
