package files

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"
)

var layouts = map[string]func(string, []File) error{"links": publishIn, "plain": replaceIn}

// These functions each act as a new process does, which remembers nothing of the directory.

func publishIn(dir string, files []File) error {
	_, err := (&Directory{Path: dir}).Sync(files)
	return err
}

func replaceIn(dir string, files []File) error {
	_, err := (&Directory{Path: dir, Plain: true}).Sync(files)
	return err
}

func removeFrom(dir, name string) error { return (&Directory{Path: dir}).Withdraw(name) }

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func pair(cert, key string) []File {
	return []File{{Name: "cert", Data: []byte(cert), Mode: 0o644}, {Name: "key", Data: []byte(key), Mode: 0o600}}
}

func wantFile(t *testing.T, path, text string, mode os.FileMode) {
	t.Helper()
	data, info, err := Read(path, 100)
	must(t, err)
	if string(data) != text || info.Mode() != mode {
		t.Errorf("%s has %q and %v, want %q and %v", path, data, info.Mode(), text, mode)
	}
}

func TestWritesThroughNoLink(t *testing.T) {
	for name, put := range layouts {
		t.Run(name, func(t *testing.T) {
			dir, other := t.TempDir(), t.TempDir()
			must(t, os.WriteFile(other+"/key", []byte("other"), 0o400))
			for _, name := range []string{"cert", "key", "key.next", "..data.next"} {
				must(t, os.Symlink(other+"/key", filepath.Join(dir, name)))
			}
			must(t, os.Link(other+"/key", dir+"/cert.next"))
			must(t, os.Symlink(other, dir+"/..data"))
			must(t, os.Symlink(other, dir+"/..at-old"))
			must(t, put(dir, pair("c", "k")))
			wantFile(t, dir+"/key", "k", 0o600)
			must(t, removeFrom(dir, "key"))
			if left, _ := filepath.Glob(dir + "/..at-[A-Z2-7]*/key"); len(left) > 0 {
				t.Errorf("the key stays in %v", left)
			}
			wantFile(t, dir+"/cert", "c", 0o644)
			wantFile(t, other+"/key", "other", 0o400)
		})
	}
}

func needRoot(t *testing.T) {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
}

func TestLinksThatRootFollows(t *testing.T) {
	needRoot(t)
	const user = 1234
	for _, c := range []struct {
		what, target string
		his          []string
		open, twice  bool // everybody may write in the link's folder; the link has a second name
		want         error
	}{
		{what: "root's link in his folder", target: "../b/c", his: []string{"a"}},
		{what: "his link in root's folder", target: "../b/c", his: []string{"a/link"}},
		{what: "his link to his folder", target: "../b/c", his: []string{"a", "a/link", "b/c"}},
		{what: "his link into his folder", target: "../b/c/", his: []string{"a", "a/link", "b"}},
		{what: "his link to root's folder", target: "../b/c", his: []string{"a", "a/link"}, want: ErrLink},
		{what: "his link in an open folder", target: "../b/c", his: []string{"a/link"}, open: true, want: ErrLink},
		{what: "his link to above his folder", target: "..", his: []string{"a", "a/link"}, want: ErrLink},
		{what: "his link to root's link", target: "second", his: []string{"a", "a/link"}, want: ErrLink},
		{what: "a second name of root's link", target: "../b/c", his: []string{"a"}, twice: true, want: ErrLink},
		{what: "his link to nothing", target: "../b/c/new", his: []string{"a", "a/link"}, want: unix.ENOENT},
	} {
		for name, put := range layouts {
			dir := t.TempDir()
			must(t, errors.Join(os.Mkdir(dir+"/a", 0o755), os.MkdirAll(dir+"/b/c", 0o755),
				os.Symlink(c.target, dir+"/a/link"), os.Symlink(dir+"/b/c", dir+"/a/second")))
			for _, path := range c.his {
				must(t, os.Lchown(dir+"/"+path, user, user))
			}
			if c.open {
				must(t, os.Chmod(dir+"/a", 0o777))
			}
			if c.twice {
				must(t, os.Link(dir+"/a/link", dir+"/b/link"))
			}
			web := dir + "/a/link/web"
			putErr := put(web, pair("c", "k"))
			_, _, readErr := Read(web+"/key", 100)
			if !errors.Is(putErr, c.want) || !errors.Is(readErr, c.want) {
				t.Errorf("%s, %s: %v, %v", c.what, name, putErr, readErr)
			}
			if made, _ := os.ReadDir(dir + "/b/c"); (len(made) > 0) != (c.want == nil) {
				t.Errorf("%s, %s: the target has %v", c.what, name, made)
			}
			if err := removeFrom(web, "key"); errors.Is(err, ErrLink) != errors.Is(c.want, ErrLink) {
				t.Errorf("%s, %s: removing: %v", c.what, name, err)
			}
		}
	}
}

// A path through /proc can lead where the link's text does not, such as into a container.
func TestPathThroughProc(t *testing.T) {
	needRoot(t)
	dir := t.TempDir()
	runtime.LockOSThread() // never unlocked, so the thread and its mounts end with the test
	if err := unix.Unshare(unix.CLONE_NEWNS); err != nil {
		t.Skipf("needs to mount: %v", err)
	}
	must(t, unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""))
	hidden, err := os.Open(dir)
	must(t, err)
	defer hidden.Close()
	must(t, unix.Mount("tmpfs", dir, "tmpfs", 0, "size=256k"))
	defer unix.Unmount(dir, unix.MNT_DETACH)
	web := fmt.Sprintf("/proc/self/fd/%d/web", hidden.Fd())
	must(t, publishIn(web, pair("c", "k")))
	wantFile(t, web+"/key", "k", 0o600)
}

func TestOwners(t *testing.T) {
	needRoot(t)
	ownerOf := func(path string) string {
		var st unix.Stat_t
		must(t, unix.Stat(path, &st))
		return fmt.Sprint(st.Uid, st.Gid)
	}
	list := pair("c", "k")
	list[1].UID, list[1].GID = 1234, 2345
	for name, put := range layouts {
		dir := t.TempDir()
		if must(t, put(dir, list)); ownerOf(dir+"/key") != "1234 2345" {
			t.Errorf("%s: the key belongs to %s", name, ownerOf(dir+"/key"))
		}
	}
	heir := []File{{Name: "key", Mode: 0o600, Inherit: true}}
	for mode, inherits := range map[os.FileMode]bool{0o777: true, 0o777 | os.ModeSticky: false} {
		dir := t.TempDir()
		must(t, errors.Join(os.Chmod(dir, mode), replaceIn(dir, list), replaceIn(dir, heir)))
		if got := ownerOf(dir + "/key"); (got == "1234 2345") != inherits {
			t.Errorf("in a folder with mode %v, the key belongs to %s", mode, got)
		}
	}
}

func TestOddPaths(t *testing.T) {
	dir := t.TempDir()
	must(t, unix.Mkfifo(dir+"/fifo", 0o600))
	must(t, os.Symlink("loop", dir+"/loop"))
	must(t, os.WriteFile(dir+"/long", make([]byte, 101), 0o600))
	for _, name := range []string{"/fifo", "/loop", "/long"} {
		if _, _, err := Read(dir+name, 100); err == nil {
			t.Errorf("read %s", name)
		}
		if publishIn(dir+name, pair("c", "k")) == nil {
			t.Errorf("published in %s", name)
		}
	}
}

func TestReplaceInherits(t *testing.T) {
	dir, list := t.TempDir(), pair("c", "k")
	must(t, os.WriteFile(dir+"/key", nil, 0o600))
	must(t, os.Chmod(dir+"/key", 0o440))
	list[1].Inherit = true
	must(t, replaceIn(dir, list))
	wantFile(t, dir+"/key", "k", 0o440)
}

// Zeros under a name would pass for the value.
func TestWithdrawUnlinksAllBeforeItOverwrites(t *testing.T) {
	dir, list := t.TempDir(), []File{{Name: "key", Data: []byte("k"), Mode: 0o600, Carry: true}}
	must(t, publishIn(dir, list))
	must(t, publishIn(dir, append(list, File{Name: "other", Mode: 0o600})))
	watch, err := unix.InotifyInit1(unix.IN_NONBLOCK | unix.IN_CLOEXEC)
	must(t, err)
	defer unix.Close(watch)
	generations, _ := filepath.Glob(filepath.Join(dir, generation+"*"))
	for _, at := range generations {
		_, err := unix.InotifyAddWatch(watch, at, unix.IN_DELETE|unix.IN_MODIFY)
		must(t, err)
	}
	must(t, (&Directory{Path: dir, Wipe: true}).Withdraw("key"))
	events := make([]byte, 4096)
	n, err := unix.Read(watch, events)
	must(t, err)
	word, unlinks := binary.NativeEndian.Uint32, 0
	for e := events[:n]; len(e) > 0 && word(e[4:]) == unix.IN_DELETE; e = e[unix.SizeofInotifyEvent+word(e[12:]):] {
		unlinks++
	}
	if unlinks != 2 {
		t.Errorf("it was overwritten after %d of 2 unlinks", unlinks)
	}
}

// The disk runs out at each step in turn: the directory, the files and the link.
func TestErrorWithoutInodesStaysTheSame(t *testing.T) {
	for name, put := range layouts {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			runtime.LockOSThread() // never unlocked, so the thread and its mounts end with the test
			if err := unix.Unshare(unix.CLONE_NEWNS); err != nil {
				t.Skipf("needs to mount: %v", err)
			}
			must(t, unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""))
			for _, inodes := range []string{"1", "2", "3", "4"} {
				must(t, unix.Mount("tmpfs", dir, "tmpfs", 0, "nr_inodes="+inodes))
				first, again := put(dir, pair("c", "k")), put(dir, pair("d", "l"))
				must(t, unix.Unmount(dir, unix.MNT_DETACH))
				if first == nil && inodes != "1" { // regular files need fewer
					continue
				}
				if !errors.Is(first, unix.ENOSPC) || again == nil || first.Error() != again.Error() {
					t.Errorf("with %s inodes the errors are %v and %v, want the same ENOSPC", inodes, first, again)
				}
			}
		})
	}
}

func TestFullOrReadOnlyDisk(t *testing.T) {
	for name, put := range layouts {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			runtime.LockOSThread() // never unlocked, so the thread and its mounts end with the test
			if err := unix.Unshare(unix.CLONE_NEWNS); err != nil {
				t.Skipf("needs to mount: %v", err)
			}
			must(t, unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""))
			must(t, unix.Mount("tmpfs", dir, "tmpfs", 0, "size=256k"))
			defer unix.Unmount(dir, unix.MNT_DETACH)
			must(t, put(dir, pair("c", "k")))
			before, _ := os.ReadDir(dir)
			large := pair("fits", string(make([]byte, 1<<20)))
			first, again := put(dir, large), put(dir, large)
			if !errors.Is(first, unix.ENOSPC) || !errors.Is(again, unix.ENOSPC) {
				t.Fatalf("on a full disk the errors are %v and %v, want ENOSPC", first, again)
			}
			if first.Error() != again.Error() { // only an error that changes is logged again
				t.Errorf("the second attempt failed with %q, want %q as before", again, first)
			}
			must(t, unix.Mount("", dir, "", unix.MS_REMOUNT|unix.MS_RDONLY, ""))
			if err := put(dir, pair("2", "2")); !errors.Is(err, unix.EROFS) {
				t.Errorf("read-only: %v", err)
			}
			wantFile(t, dir+"/cert", "c", 0o644)
			wantFile(t, dir+"/key", "k", 0o600)
			if after, _ := os.ReadDir(dir); len(after) != len(before) {
				t.Errorf("left behind: %v", after)
			}
		})
	}
}
