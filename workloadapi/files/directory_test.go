package files

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

func wantSync(t *testing.T, d *Directory, list []File, wantChanged bool) {
	t.Helper()
	if changed, err := d.Sync(list); err != nil || changed != wantChanged {
		t.Fatalf("Sync() = %t, %v, want %t and no error", changed, err, wantChanged)
	}
}

func TestDamageIsRepairedAndIsNoChange(t *testing.T) {
	target := func(dir string) string {
		path, _ := filepath.EvalSymlinks(dir + "/key")
		return path
	}
	damages := map[string]func(dir string) error{
		"directory removed": os.RemoveAll,
		"name removed":      func(dir string) error { return os.Remove(dir + "/key") },
		"file removed":      func(dir string) error { return os.Remove(target(dir)) },
		"truncated":         func(dir string) error { return os.Truncate(dir+"/key", 0) },
		"same size":         func(dir string) error { return os.WriteFile(dir+"/key", []byte("x"), 0o600) },
		"opened to all":     func(dir string) error { return os.Chmod(dir+"/key", 0o644) },
		"link to the other": func(dir string) error {
			return errors.Join(os.Remove(dir+"/key"), os.Symlink("cert", dir+"/key"))
		},
		"FIFO": func(dir string) error {
			path := target(dir)
			return errors.Join(os.Remove(path), unix.Mkfifo(path, 0o600))
		},
	}
	for layout, plain := range map[string]bool{"links": false, "plain": true} {
		for name, damage := range damages {
			t.Run(layout+"/"+name, func(t *testing.T) {
				d := &Directory{Path: t.TempDir() + "/web", Plain: plain}
				wantSync(t, d, pair("c", "k"), true)
				must(t, damage(d.Path))
				if d.IsCurrent() {
					t.Error("the damaged directory counts as current")
				}

				wantSync(t, d, pair("c", "k"), false)
				wantFile(t, d.Path+"/key", "k", 0o600)
				if !d.IsCurrent() {
					t.Error("the repaired directory does not count as current")
				}
				keys, _ := filepath.Glob(d.Path + "/" + generation + "*/key")
				for _, path := range keys {
					wantFile(t, path, "k", 0o600)
				}
			})
		}
	}
}

func TestIntactFilesAreLeftAlone(t *testing.T) {
	d := &Directory{Path: t.TempDir(), Plain: true}
	if d.IsCurrent() {
		t.Error("the directory counts as current before the first write")
	}
	wantSync(t, d, pair("c", "k"), true)
	end := d.Lend()
	must(t, os.Chmod(d.Path+"/key", 0o640))
	end()
	before, err := os.Stat(d.Path + "/key")
	must(t, err)
	wantSync(t, d, pair("c", "k"), false)
	wantFile(t, d.Path+"/key", "k", 0o640)
	if after, err := os.Stat(d.Path + "/key"); err != nil || !os.SameFile(before, after) {
		t.Errorf("the key was written again (%v)", err)
	}

	wantSync(t, d, pair("c", "2"), true)
	wantFile(t, d.Path+"/key", "2", 0o600)
}

func TestRepairRestoresWhatACommandHasSet(t *testing.T) {
	for _, plain := range []bool{false, true} {
		d := &Directory{Path: t.TempDir() + "/web", Plain: plain}
		wantSync(t, d, pair("c", "k"), true)
		end := d.Lend()
		must(t, os.Chmod(d.Path+"/key", 0o440))
		wantSync(t, d, pair("c", "k"), false)
		wantFile(t, d.Path+"/key", "k", 0o440)
		must(t, os.Chmod(d.Path+"/key", 0o640))
		end()

		must(t, os.Chmod(d.Path+"/key", 0o644))
		wantSync(t, d, pair("c", "k"), false)
		wantFile(t, d.Path+"/key", "k", 0o640)
		must(t, os.RemoveAll(d.Path))
		wantSync(t, d, pair("c", "k"), false)
		wantFile(t, d.Path+"/key", "k", 0o640)
	}
}

func TestRepairRestoresAnACL(t *testing.T) {
	const acl = "\x02\x00\x00\x00" + // the version
		"\x01\x00\x06\x00\xff\xff\xff\xff" + // user::rw-
		"\x02\x00\x04\x00\xd2\x04\x00\x00" + // user:1234:r--
		"\x04\x00\x00\x00\xff\xff\xff\xff" + // group::---
		"\x10\x00\x04\x00\xff\xff\xff\xff" + // mask::r--
		"\x20\x00\x00\x00\xff\xff\xff\xff" // other::---
	d := &Directory{Path: t.TempDir() + "/web"}
	wantSync(t, d, pair("c", "k"), true)
	end := d.Lend()
	if err := unix.Setxattr(d.Path+"/key", aclAttribute, []byte(acl), 0); err != nil {
		t.Skipf("needs ACLs: %v", err)
	}
	end()

	must(t, os.RemoveAll(d.Path))
	wantSync(t, d, pair("c", "k"), false)
	key, err := os.Open(d.Path + "/key")
	must(t, err)
	defer key.Close()
	if got := aclOf(key); string(got) != acl {
		t.Errorf("the restored key has the ACL %q, want %q", got, acl)
	}
}

func TestRepairRestoresWhatACommandHasWritten(t *testing.T) {
	for _, plain := range []bool{false, true} {
		d := &Directory{Path: t.TempDir() + "/web", Plain: plain}
		wantSync(t, d, pair("c", "k"), true)
		end := d.Lend()
		must(t, os.Truncate(d.Path+"/key", 0)) // as a shell's redirection does
		wantSync(t, d, pair("c", "k"), false)
		wantFile(t, d.Path+"/key", "", 0o600)
		must(t, os.WriteFile(d.Path+"/key", []byte("k+c"), 0o600))
		end()

		for _, damage := range []func() error{
			func() error { return nil },
			func() error { return os.WriteFile(d.Path+"/key", []byte("k"), 0o600) },
			func() error { return os.Remove(d.Path + "/cert") },
			func() error { return os.RemoveAll(d.Path) },
		} {
			must(t, damage())
			wantSync(t, d, pair("c", "k"), false)
			wantFile(t, d.Path+"/key", "k+c", 0o600)
			wantFile(t, d.Path+"/cert", "c", 0o644)
		}
		wantSync(t, d, pair("c", "2"), true)
		wantFile(t, d.Path+"/key", "2", 0o600)
	}
}

func TestFileThatVanishesDuringACommandIsRestored(t *testing.T) {
	d := &Directory{Path: t.TempDir() + "/web"}
	wantSync(t, d, pair("c", "k"), true)
	end := d.Lend()
	must(t, os.RemoveAll(d.Path))
	end()
	wantSync(t, d, pair("c", "k"), false)
	wantFile(t, d.Path+"/key", "k", 0o600)
}

func TestPlantedFileDoesNotGetTheKey(t *testing.T) {
	d := &Directory{Path: t.TempDir(), Plain: true}
	wantSync(t, d, pair("c", "k"), true)
	end := d.Lend()
	must(t, errors.Join(os.WriteFile(d.Path+"/key", []byte("x"), 0o600), os.Chmod(d.Path+"/key", 0o644)))
	end()
	must(t, os.Remove(d.Path+"/key"))
	wantSync(t, d, pair("c", "k"), false)
	wantFile(t, d.Path+"/key", "x", 0o644)
}

func TestStrangersFileIsNotAdopted(t *testing.T) {
	needRoot(t)
	d := &Directory{Path: t.TempDir(), Plain: true}
	must(t, os.Chmod(d.Path, os.ModeSticky|0o777))
	wantSync(t, d, pair("c", "k"), true)
	end := d.Lend()
	must(t, errors.Join(os.WriteFile(d.Path+"/cert", []byte("x"), 0o644), os.Chown(d.Path+"/cert", 1234, 1234)))
	end()
	wantSync(t, d, pair("c", "k"), false)
	wantFile(t, d.Path+"/cert", "c", 0o644)
}

// The file at the key's name may be a second name of any other file.
func TestRepairChangesNoExistingFile(t *testing.T) {
	d, other := &Directory{Path: t.TempDir(), Plain: true}, t.TempDir()+"/other"
	wantSync(t, d, pair("c", "k"), true)
	must(t, errors.Join(os.Link(d.Path+"/key", other), os.Chmod(other, 0o644)))
	wantSync(t, d, pair("c", "k"), false)
	wantFile(t, d.Path+"/key", "k", 0o600)
	wantFile(t, other, "k", 0o644)
}

func TestWithdrawalDoesNotWaitForTheWrite(t *testing.T) {
	d := &Directory{Path: t.TempDir()}
	wantSync(t, d, pair("c", "k"), true)
	must(t, os.WriteFile(d.Path+"/blocked", nil, 0o600))
	if _, err := d.Sync(append(pair("2", "")[:1], File{Name: "blocked", Mode: 0o600})); err == nil {
		t.Fatal("a file that somebody else has put there was replaced")
	}

	wantFile(t, d.Path+"/cert", "c", 0o644)
	if _, err := os.Stat(d.Path + "/" + DataLink + "/key"); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("got %v for the withdrawn key, want no file", err)
	}
	wantSync(t, d, pair("c", "k"), true) // the program must learn that the key is back
}

func TestRecreatedDirectoryIsChecked(t *testing.T) {
	needRoot(t)
	parent, roots := t.TempDir(), t.TempDir()
	must(t, os.Chown(parent, 1234, 1234))
	d := &Directory{Path: parent + "/web"}
	wantSync(t, d, pair("c", "k"), true)

	must(t, errors.Join(os.RemoveAll(d.Path), os.Symlink(roots, d.Path), os.Lchown(d.Path, 1234, 1234)))
	if _, err := d.Sync(pair("c", "k")); !errors.Is(err, ErrLink) {
		t.Errorf("got %v for another user's link to root's directory, want ErrLink", err)
	}
	if written, _ := os.ReadDir(roots); len(written) > 0 {
		t.Errorf("root's directory has %v, want nothing", written)
	}
}

// obeyModes takes from root the right to ignore modes, for the rest of the test and only in its goroutine.
func obeyModes(t *testing.T) {
	runtime.LockOSThread() // and never unlocked, so that the thread ends with the test
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var sets [2]unix.CapUserData
	must(t, unix.Capget(&header, &sets[0]))
	sets[0].Effective &^= 1 << unix.CAP_DAC_OVERRIDE
	must(t, unix.Capset(&header, &sets[0]))
}

// An init container that runs as root leaves such a generation to a sidecar that does not.
func TestGenerationThatCannotBeDeletedHidesNoChange(t *testing.T) {
	obeyModes(t)
	var log strings.Builder
	d := &Directory{Path: t.TempDir(), Log: slog.New(slog.NewTextHandler(&log, nil))}
	wantSync(t, d, pair("c", "1"), true)
	first, err := os.Open(d.Path + "/" + DataLink)
	must(t, err)
	must(t, first.Chmod(0o555))
	defer func() { must(t, errors.Join(first.Chmod(0o755), first.Close())) }()

	wantSync(t, d, pair("c", "2"), true)
	if log.Len() > 0 {
		t.Errorf("got the log %q, want none while the first generation is kept", log.String())
	}

	wantSync(t, d, pair("c", "3"), true)
	wantSync(t, d, pair("c", "3"), false)
	wantFile(t, d.Path+"/key", "3", 0o600)
	if got := strings.Count(log.String(), "cannot delete outdated files"); got != 1 {
		t.Errorf("got the log %q, want one warning about the first generation", log.String())
	}
}
