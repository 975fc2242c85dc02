package files

import (
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"
)

var layouts = map[string]func(string, []File) error{"links": Publish, "plain": Replace}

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
			must(t, Remove(dir, "key"))
			if left, _ := filepath.Glob(dir + "/..at-[A-Z2-7]*/key"); len(left) > 0 {
				t.Errorf("the key stays in %v", left)
			}
			wantFile(t, dir+"/cert", "c", 0o644)
			wantFile(t, other+"/key", "other", 0o400)
		})
	}
}

func TestRootFollowsOnlyItsOwnLinks(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	for name, put := range layouts {
		for _, given := range []string{"/link", ""} { // the link, or its folder
			dir, other := t.TempDir(), t.TempDir()
			must(t, os.Symlink(other, dir+"/link"))
			list := pair("c", "k")
			list[1].UID, list[1].GID = 1234, 2345
			must(t, put(dir+"/link/web", list))
			var st unix.Stat_t
			if must(t, unix.Stat(other+"/web/key", &st)); st.Uid != 1234 || st.Gid != 2345 {
				t.Errorf("%s: the key belongs to %d:%d", name, st.Uid, st.Gid)
			}
			must(t, os.Lchown(dir+given, 1234, 1234))
			_, _, readErr := Read(dir+"/link/web/key", 100)
			for _, err := range []error{readErr, put(dir+"/link/web", pair("2", "2")), Remove(dir+"/link/web", "key")} {
				if !errors.Is(err, ErrLink) {
					t.Errorf("%s, %q: %v", name, given, err)
				}
			}
			wantFile(t, other+"/web/key", "k", 0o600)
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
		if Publish(dir+name, pair("c", "k")) == nil {
			t.Errorf("published in %s", name)
		}
	}
}

func TestReplaceInherits(t *testing.T) {
	dir, list := t.TempDir(), pair("c", "k")
	must(t, os.WriteFile(dir+"/key", nil, 0o600))
	must(t, os.Chmod(dir+"/key", 0o440))
	list[1].Inherit = true
	must(t, Replace(dir, list))
	wantFile(t, dir+"/key", "k", 0o440)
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
			if err := put(dir, pair("fits", string(make([]byte, 1<<20)))); !errors.Is(err, unix.ENOSPC) {
				t.Errorf("full: %v", err)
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
