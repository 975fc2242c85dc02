//go:build linux

package localsocket

import (
	"errors"
	"io/fs"
	"net"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"
)

// Find chooses between the machine's Unix socket, which is the first place, and those in the user's home folder.
// It passes over one that a dead process has left, or that this user may not open, if a later one is in use. Otherwise
// it returns the first that exists, so that the caller's error names it.
func Find(places []string) (string, bool) { return find(places, os.Geteuid()) }

func find(all []string, user int) (string, bool) {
	var places []string
	for i, path := range all {
		var st unix.Stat_t
		err := unix.Stat(path, &st)
		// HOME may be another user's, as under sudo, or open to all. That user must not get our secrets or name our CA.
		if i == 0 && !errors.Is(err, fs.ErrNotExist) || err == nil && int64(st.Uid) == int64(user) {
			places = append(places, path)
		}
	}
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
