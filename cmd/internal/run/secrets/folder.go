package secrets

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/internal/durable"
)

// Each run holds a lock on its folder. The kernel drops that however the run ends, so a folder without one is a
// leftover. A process ID would not tell, because containers share a tmpfs and IDs are used again.

const folderPrefix = "countersign-secrets-"

var errNotOurs = errors.New("cannot use the directory for secret files. The directory belongs to another user, or " +
	"was just removed")

// makeFolder makes a folder of mode 0700 in dir. It is safe from sweeps until the result is closed.
func makeFolder(dir string) (lock *os.File, err error) {
	for range 3 { // another run's sweep may come between the two steps
		var path string
		if path, err = os.MkdirTemp(dir, folderPrefix); err != nil {
			break
		}
		if lock, err = lockFolder(path); err == nil {
			return lock, nil
		}
		_ = os.Remove(path)
	}
	return nil, fmt.Errorf("creating the secrets' directory: %w", err)
}

// checkFolder accepts the run's folder, and takes the lock anew if the folder has been removed and created again.
//
// The program knows the folder's path, so a new folder must have the same name. Any user can see that name in /dev/shm,
// and can create it once it is free. The tmpfs may also have been unmounted, which leaves the path on a disk.
func (s *Supply) checkFolder(root *os.Root) error {
	opened, err := root.Stat(".")
	if err != nil || isFile(s.lock, opened) {
		return err
	}

	path := s.lock.Name()
	lock, err := lockFolder(path)
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	inMemory, err := durable.OnMemory(path)
	switch {
	case err != nil:
	case !isFile(lock, opened):
		err = fmt.Errorf("%s: %w", path, errNotOurs)
	case opened.Mode()&0o022 != 0:
		err = fmt.Errorf("other users can write to %s, so it cannot hold secret files. Remove the directory", path)
	case !inMemory:
		err = fmt.Errorf("%s is no longer on a tmpfs, and secrets must not be written to disk", path)
	}
	if err != nil {
		lock.Close()
		return err
	}

	s.lock.Close()
	s.lock = lock
	return nil
}

// isTaken reports whether the run's folder is gone, and its path now leads through something that belongs to a user who
// had no part in it at the start. That user decides what the program reads.
func (s *Supply) isTaken() bool {
	if info, err := os.Lstat(s.folder.Dir); err == nil && isFile(s.lock, info) {
		return false
	}
	return slices.ContainsFunc(ownersAlong(s.folder.Dir), func(uid uint32) bool {
		return uid != 0 && !slices.Contains(s.pathOwners, uid)
	})
}

// ownersAlong returns the owners of a path and of its parents, as far as they exist.
func ownersAlong(path string) (owners []uint32) {
	for ; path != filepath.Dir(path); path = filepath.Dir(path) {
		if info, err := os.Lstat(path); err == nil {
			owners = append(owners, info.Sys().(*syscall.Stat_t).Uid)
		}
	}
	return owners
}

func isFile(f *os.File, want fs.FileInfo) bool {
	info, err := f.Stat()
	return err == nil && os.SameFile(info, want)
}

// lockFolder takes the lock of one of this user's folders. It follows no link, because others can write to /dev/shm.
func lockFolder(path string) (*os.File, error) {
	f, err := os.OpenFile(path, os.O_RDONLY|unix.O_DIRECTORY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return nil, err
	}
	if info, statErr := f.Stat(); statErr != nil || int(info.Sys().(*syscall.Stat_t).Uid) != os.Geteuid() {
		err = errNotOurs
	} else if err = unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err == nil {
		if now, _ := os.Lstat(path); !os.SameFile(info, now) {
			err = errNotOurs
		}
	}
	if err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}

// sweep removes the folders that this user's killed runs have left in dir.
func sweep(dir string, log *slog.Logger) {
	all, _ := os.ReadDir(dir)
	for _, e := range all {
		if !strings.HasPrefix(e.Name(), folderPrefix) {
			continue
		}
		if lock, err := lockFolder(filepath.Join(dir, e.Name())); err == nil {
			if err := os.RemoveAll(lock.Name()); err != nil {
				log.Warn("could not remove the secret files of an earlier run", "error", err)
			}
			lock.Close()
		}
	}
}
