package rpc

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/socketpath"
)

// ListenAdmin opens the operators' Unix socket at an absolute path, for this process's user alone (0600); root may
// always. The folder must exist. A socket that a dead process left there is replaced; one that answers is not.
func ListenAdmin(path string) (net.Listener, error) {
	if err := cmp.Or(socketpath.CheckForm(path), socketpath.CheckFolder(path)); err != nil {
		return nil, fmt.Errorf("opening the admin socket %q: %w: %v", path, identity.ErrInvalid, err)
	}
	if err := removeStale(path); err != nil {
		return nil, fmt.Errorf("opening the admin socket: %w", err)
	}
	// The mask is the process's: another thread's file would come out too strict for a moment, never too open.
	old := unix.Umask(0o177)
	l, err := net.Listen("unix", path)
	unix.Umask(old)
	if err != nil {
		return nil, fmt.Errorf("opening the admin socket: %w", err)
	}
	return l, nil
}

func removeStale(path string) error {
	_, err := os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	if err := socketpath.CheckType(path); err != nil {
		return fmt.Errorf("%w: admin_socket: %v", identity.ErrExists, err)
	}
	c, err := net.DialTimeout("unix", path, 5*time.Second)
	if err == nil {
		c.Close()
		return fmt.Errorf("%w: another process is listening on %s. Check whether the server is already running",
			identity.ErrExists, path)
	}
	if !errors.Is(err, unix.ECONNREFUSED) {
		return fmt.Errorf("checking whether another process is listening on %s: %w", path, err)
	}
	return os.Remove(path)
}
