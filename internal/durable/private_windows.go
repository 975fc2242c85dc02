package durable

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
)

// Only the admin commands run on Windows. The functions that a member or an agent needs for its folder refuse to work.

// NoFollow is zero, because Windows has no such flag.
const NoFollow = 0

// SyncDir does nothing, because Windows cannot flush a folder that was opened for reading.
func SyncDir(string) error { return nil }

// PrivateDir is not supported.
func PrivateDir(path string) error {
	return &fs.PathError{Op: "creating private directory", Path: path, Err: errors.ErrUnsupported}
}

// OfOwnGroup is always false.
func OfOwnGroup(string) bool { return false }

// Lock is not supported.
func Lock(path string) (io.Closer, error) {
	return nil, &fs.PathError{Op: "taking lock", Path: path, Err: errors.ErrUnsupported}
}

// ReadPrivateFile reads a regular file of at most max bytes. It does not check the file's access control list.
func ReadPrivateFile(path string, max int64) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, fmt.Errorf("reading private file: %w", err)
	}
	defer f.Close()
	if info, err := f.Stat(); err != nil || !info.Mode().IsRegular() {
		return nil, refuse(fs.ErrInvalid, "%s is not a regular file", path)
	}
	return readAtMost(f, path, max)
}
