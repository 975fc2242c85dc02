package generations

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"
)

const newest, old = Prefix + "NEW", Prefix + "OLD"

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// directory lays generations out as release 0.6.0 does. Each has a file with the generation's name in it.
func directory(t *testing.T, older ...string) *os.Root {
	t.Helper()
	root, err := os.OpenRoot(t.TempDir())
	must(t, err)
	t.Cleanup(func() { root.Close() })
	for _, name := range append(older, newest) {
		must(t, root.Mkdir(name, 0o755), root.WriteFile(name+"/key", []byte(name), 0o600))
	}
	must(t, root.Symlink(newest, DataLink))
	return root
}

// wantNames checks that exactly these names exist, and that all lead to the newest file.
func wantNames(t *testing.T, root *os.Root, want ...string) {
	t.Helper()
	got, err := fs.Glob(root.FS(), Prefix+"*")
	if err != nil || fmt.Sprint(got) != fmt.Sprint(want) {
		t.Fatalf("the names are %v (%v), want %v", got, err, want)
	}
	for _, name := range got {
		if data, err := root.ReadFile(name + "/key"); string(data) != newest {
			t.Errorf("%s leads to %q (%v), want %q", name, data, err, newest)
		}
	}
}

func TestLinkStaysForFiveMinutes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		root := directory(t, old)
		must(t, Retire(root, newest))
		time.Sleep(5*time.Minute - time.Second)
		must(t, Retire(root, newest))
		wantNames(t, root, newest, old)
		time.Sleep(time.Second)
		must(t, Retire(root, newest))
		wantNames(t, root, newest)
	})
}

func TestOnlyTheNewestLinksStay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		root := directory(t)
		var names []string
		for i := range maxLinks + 3 {
			names = append(names, fmt.Sprintf("%s%03d", Prefix, i))
			must(t, root.Mkdir(names[i], 0o755), Retire(root, newest))
			time.Sleep(time.Second)
		}
		wantNames(t, root, append(names[3:], newest)...)
	})
}

func TestRetireAfterACrash(t *testing.T) {
	for _, left := range []struct{ generation, link string }{{old, old + swapSuffix}, {old + swapSuffix, old}} {
		root := directory(t, left.generation)
		must(t, root.Symlink(DataLink, left.link), Retire(root, newest))
		wantNames(t, root, newest, old)
	}
}

func TestFilesGoEvenWithoutALink(t *testing.T) {
	root := directory(t, Prefix+strings.Repeat("A", unix.NAME_MAX-len(Prefix))) // no room for the suffix
	if err := Retire(root, newest); !errors.Is(err, unix.ENAMETOOLONG) {
		t.Errorf("got %v, want an error about the link's name", err)
	}
	wantNames(t, root, newest)
}

func TestNameIsNeverDeleted(t *testing.T) {
	root := directory(t, old)
	watch, err := unix.InotifyInit1(unix.IN_NONBLOCK | unix.IN_CLOEXEC)
	must(t, err)
	defer unix.Close(watch)
	_, err = unix.InotifyAddWatch(watch, root.Name(), unix.IN_DELETE)
	must(t, err, Retire(root, newest))
	events := make([]byte, 4096)
	n, err := unix.Read(watch, events)
	must(t, err)
	if got := strings.TrimRight(string(events[unix.SizeofInotifyEvent:n]), "\x00"); got != old+swapSuffix {
		t.Errorf("%q was deleted, want only %q", got, old+swapSuffix)
	}
}
