//go:build linux

package durable

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strconv"

	"golang.org/x/sys/unix"
)

// ChmodSocket sets the mode of a socket that was just bound. The folder's owner may have put a link in its place, and
// os.Chmod would then open any file to everybody.
func ChmodSocket(path string, mode fs.FileMode) error {
	f, err := os.OpenFile(path, unix.O_PATH|unix.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	if info.Mode().Type() != fs.ModeSocket {
		return fmt.Errorf("cannot set the permissions of the socket %s, because it was replaced by a file that is "+
			"not a socket", path)
	}
	err = os.Chmod("/proc/self/fd/"+strconv.Itoa(int(f.Fd())), mode)
	if errors.Is(err, fs.ErrNotExist) { // there is no /proc
		return os.Chmod(path, mode)
	}
	return err
}
