package durable

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// WriteInMemory is WriteFile for a private folder on a tmpfs that has one writer. Nothing is to be synced there and no
// name needs to be random, which saves two thirds of the time.
func WriteInMemory(path string, data []byte, perm os.FileMode) error {
	dir, name := filepath.Split(path)
	tmp := dir + "." + name + ".0.tmp"
	fd, err := unix.Open(tmp, unix.O_WRONLY|unix.O_CREAT|unix.O_TRUNC|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0o600)
	if err != nil {
		return fmt.Errorf("writing %s: creating a temporary file: %w", path, err)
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

// OnMemory reports whether a folder is on a file system that is never written to a disk (but for swap).
func OnMemory(path string) (bool, error) {
	var st unix.Statfs_t
	if err := unix.Statfs(path, &st); err != nil {
		return false, fmt.Errorf("checking the file system type of %s: %w", path, err)
	}
	return st.Type == unix.TMPFS_MAGIC || st.Type == unix.RAMFS_MAGIC, nil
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
