// Package durable holds what it takes to trust a local file: writes that survive a power cut, folders and files nobody
// else on the machine can read, and the lock that keeps a second process out. It does not interpret a file's content,
// except for its version.
package durable

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

var (
	// ErrLocked is wrapped by Lock when another process holds the lock.
	ErrLocked = errors.New("locked by another process")
	// ErrLoose is wrapped when a file or folder can be read or changed by others than its owner.
	ErrLoose = errors.New("loose permissions")
	// ErrTooLarge is wrapped by ReadPrivateFile when a file is larger than its caller allows.
	ErrTooLarge = errors.New("file too large")
)

// WriteFile replaces the file at path with data, all or nothing: after a crash at any moment the path holds
// either the old bytes or the new ones, and once WriteFile has returned nil, the new ones.
//
// A crash before the rename leaves a file ".NAME.*.tmp" beside it, which nothing reads.
func WriteFile(path string, data []byte, perm os.FileMode) (err error) {
	dir := filepath.Dir(path)
	// CreateTemp makes the file 0600: a secret is never readable by others, not even before the chmod.
	tmp, err := os.CreateTemp(dir, "."+filepath.Base(path)+".*.tmp")
	if err != nil {
		return fmt.Errorf("writing %s: making a temporary file: %w", path, err)
	}
	defer func() {
		if err != nil {
			tmp.Close()
			os.Remove(tmp.Name())
		}
	}()
	if _, err = tmp.Write(data); err != nil {
		return fmt.Errorf("writing %s: %w", path, err)
	}
	if err = tmp.Chmod(perm); err != nil {
		return fmt.Errorf("writing %s: setting its mode: %w", path, err)
	}
	if err = tmp.Sync(); err != nil {
		return fmt.Errorf("writing %s: syncing: %w", path, err)
	}
	if err = tmp.Close(); err != nil {
		return fmt.Errorf("writing %s: closing: %w", path, err)
	}
	if err = os.Rename(tmp.Name(), path); err != nil {
		return fmt.Errorf("writing %s: %w", path, err)
	}
	return syncDir(dir)
}

// WriteInMemory is WriteFile for a private folder on a tmpfs that has one writer. Nothing is to be synced there and no
// name needs to be random, which saves two thirds of the time.
func WriteInMemory(path string, data []byte, perm os.FileMode) error {
	dir, name := filepath.Split(path)
	tmp := dir + "." + name + ".0.tmp"
	fd, err := unix.Open(tmp, unix.O_WRONLY|unix.O_CREAT|unix.O_TRUNC|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0o600)
	if err != nil {
		return fmt.Errorf("writing %s: making a temporary file: %w", path, err)
	}
	for n := 0; len(data) > 0 && err == nil; data = data[max(n, 0):] {
		n, err = unix.Write(fd, data)
	}
	if err = errors.Join(err, unix.Fchmod(fd, uint32(perm)), unix.Close(fd)); err == nil {
		err = unix.Rename(tmp, path)
	}
	if err != nil {
		os.Remove(tmp)
		return fmt.Errorf("writing %s: %w", path, err)
	}
	return nil
}

// syncDir makes the names in a folder durable: without it a power cut can undo a rename.
func syncDir(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return fmt.Errorf("syncing folder %s: %w", dir, err)
	}
	defer d.Close()
	if err := d.Sync(); err != nil {
		return fmt.Errorf("syncing folder %s: %w", dir, err)
	}
	return nil
}

// PrivateDir makes the folder at path with mode 0700, or checks the one that is there: it must be a real
// folder (no symlink), belong to this process's user or root, and give nothing to group or others. The
// folder above it must exist.
func PrivateDir(path string) error {
	err := os.Mkdir(path, 0o700)
	switch {
	case err == nil:
		return syncDir(filepath.Dir(path))
	case !errors.Is(err, fs.ErrExist):
		return fmt.Errorf("making private folder: %w", err)
	}
	var st unix.Stat_t
	if err := unix.Lstat(path, &st); err != nil {
		return fmt.Errorf("checking private folder %s: %w", path, err)
	}
	if st.Mode&unix.S_IFMT != unix.S_IFDIR {
		return fmt.Errorf("checking private folder %s: it is not a folder; move it away: %w", path, fs.ErrInvalid)
	}
	return checkPrivate(path, &st, "chmod 0700")
}

// SharedDir is PrivateDir for a folder on a volume that other pods may mount, and whose files those pods may safely
// see. The folder may be open to this process's own group. The kubelet opens a whole volume to a pod's fsGroup, and may
// do so again for each new pod.
func SharedDir(path string) error {
	err := PrivateDir(path)
	if errors.Is(err, ErrLoose) && OfOwnGroup(path) {
		return nil
	}
	return err
}

// OfOwnGroup reports whether only root and this process's user and group can open the folder at path, and the group's
// access is deliberate: the folder has the set-group-ID bit, which the kubelet sets.
func OfOwnGroup(path string) bool {
	var st unix.Stat_t
	return unix.Lstat(path, &st) == nil && ofOwnGroup(&st, os.Geteuid(), os.Getegid())
}

func ofOwnGroup(st *unix.Stat_t, user, group int) bool {
	return st.Mode&unix.S_IFMT == unix.S_IFDIR && st.Mode&unix.S_ISGID != 0 && st.Mode&0o007 == 0 &&
		(st.Uid == 0 || int64(st.Uid) == int64(user)) &&
		group != 0 && int64(st.Gid) == int64(group)
}

// OnMemory reports whether a folder is on a file system that is never written to a disk (but for swap).
func OnMemory(path string) (bool, error) {
	var st unix.Statfs_t
	if err := unix.Statfs(path, &st); err != nil {
		return false, fmt.Errorf("asking for the file system of %s: %w", path, err)
	}
	return st.Type == unix.TMPFS_MAGIC || st.Type == unix.RAMFS_MAGIC, nil
}

// checkPrivate refuses a file that others could read or change.
func checkPrivate(path string, st *unix.Stat_t, fix string) error {
	if uid := os.Geteuid(); st.Uid != 0 && int64(st.Uid) != int64(uid) {
		return fmt.Errorf("checking %s: it belongs to uid %d, not to this process's uid %d; run: chown %d %s: %w",
			path, st.Uid, uid, uid, path, ErrLoose)
	}
	if mode := st.Mode & 0o777; mode&0o077 != 0 {
		return fmt.Errorf("checking %s: mode %04o lets other users in; run: %s %s: %w", path, mode, fix, path, ErrLoose)
	}
	return nil
}

// ReadPrivateFile reads a regular file of at most max bytes that only its owner (this process's user or root)
// can read or change; or one of a Secret, see HandedOver. It never blocks on a FIFO or device, and does not follow a
// symlink in the last element of path. The error of an absent file wraps fs.ErrNotExist.
func ReadPrivateFile(path string, max int64) ([]byte, error) {
	// O_NONBLOCK: opening a FIFO returns, and the check of the opened file refuses it.
	fd, err := unix.Open(path, unix.O_RDONLY|unix.O_NONBLOCK|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("reading private file: %w", &fs.PathError{Op: "open", Path: path, Err: err})
	}
	f := os.NewFile(uintptr(fd), path)
	defer f.Close()
	// Check the opened file instead of the path, so that the file cannot be swapped between the check and the read.
	var st unix.Stat_t
	if err := unix.Fstat(fd, &st); err != nil {
		return nil, fmt.Errorf("reading private file %s: %w", path, err)
	}
	if st.Mode&unix.S_IFMT != unix.S_IFREG {
		return nil, fmt.Errorf("reading private file %s: it is not a regular file: %w", path, fs.ErrInvalid)
	}
	if err := checkPrivate(path, &st, "chmod 0600"); err != nil && !handedOver(fd, &st) {
		return nil, err
	}
	data, err := io.ReadAll(io.LimitReader(f, max+1))
	if err != nil {
		return nil, fmt.Errorf("reading private file %s: %w", path, err)
	}
	if int64(len(data)) > max {
		clear(data)
		return nil, fmt.Errorf("reading private file %s: it has more than %d bytes: %w", path, max, ErrTooLarge)
	}
	return data, nil
}

// handedOver reports whether a file belongs to a Secret that the kubelet mounted for this pod, and so made readable to
// the pod's fsGroup. Such a file is owned by root and this process's group, and is on a read-only tmpfs.
func handedOver(fd int, st *unix.Stat_t) bool {
	var fs unix.Statfs_t
	return unix.Fstatfs(fd, &fs) == nil && ofSecret(st, &fs, os.Getegid())
}

func ofSecret(st *unix.Stat_t, fs *unix.Statfs_t, group int) bool {
	return st.Uid == 0 && st.Mode&0o037 == 0 && group != 0 && int64(st.Gid) == int64(group) &&
		fs.Type == unix.TMPFS_MAGIC && fs.Flags&unix.ST_RDONLY != 0
}

// HandedOver reports whether ReadPrivateFile accepts the group-readable file at path because it belongs to a Secret of
// this pod.
func HandedOver(path string) bool {
	fd, err := unix.Open(path, unix.O_RDONLY|unix.O_NONBLOCK|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return false
	}
	defer unix.Close(fd)
	var st unix.Stat_t
	return unix.Fstat(fd, &st) == nil && handedOver(fd, &st)
}

// Lock takes the lock file at path, making it with mode 0600 if absent, and holds it until the Closer is
// closed or the process ends, however it ends. When another process holds it, the error wraps ErrLocked.
// The file stays: removing it would let two processes lock two different files of one name.
func Lock(path string) (io.Closer, error) {
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|unix.O_NOFOLLOW, 0o600)
	if errors.Is(err, unix.EROFS) { // on a read-only file system, one process can still read the data
		f, err = os.OpenFile(path, os.O_RDONLY|unix.O_NOFOLLOW, 0)
	}
	if err != nil {
		return nil, fmt.Errorf("taking lock: %w", err)
	}
	err = unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if errors.Is(err, unix.EWOULDBLOCK) {
		f.Close()
		return nil, fmt.Errorf("taking lock %s: another process uses folder %s; stop it first: %w",
			path, filepath.Dir(path), ErrLocked)
	}
	if err != nil {
		f.Close()
		return nil, fmt.Errorf("taking lock %s: %w", path, err)
	}
	return f, nil
}

// Newer returns an error with advice if the JSON's "version" or "format" field is higher than reads. Without this check
// a strict parser would treat the new fields as damage, and the file would be set aside or overwritten.
func Newer(data []byte, reads int) error {
	var f struct{ Version, Format int }
	if err := json.Unmarshal(data, &f); err != nil || max(f.Version, f.Format) <= reads {
		return nil
	}
	return fmt.Errorf("it has version %d, and this release reads version %d: run the newer release that wrote it",
		max(f.Version, f.Format), reads)
}
