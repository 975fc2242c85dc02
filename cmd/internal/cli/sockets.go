package cli

import (
	"errors"
	"io/fs"
	"net"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"
)

// FindSocket chooses among the usual places of a Unix socket. It passes over one that a dead process has left, or that
// this user may not open, if a later one is in use. Otherwise it returns the first that exists, so that the caller's
// error names it.
func FindSocket(places []string) (string, bool) {
	places = slices.DeleteFunc(slices.Clone(places), func(path string) bool {
		_, err := os.Stat(path)
		return errors.Is(err, fs.ErrNotExist)
	})
	if len(places) == 0 {
		return "", false
	}
	if len(places) == 1 {
		return places[0], true
	}
	return places[max(0, slices.IndexFunc(places, inUse))], true
}

// inUse counts a busy process too: its commands must not go to another one.
func inUse(path string) bool {
	c, err := net.DialTimeout("unix", path, time.Second)
	if err == nil {
		c.Close()
	}
	return !errors.Is(err, unix.ECONNREFUSED) && !errors.Is(err, fs.ErrPermission)
}
