package workloadapi

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"sync"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/network/socketpath"
)

// socket is a bound Unix socket. Close removes its file, unless another agent has put its own socket there meanwhile.
// rebind handles a file that disappears earlier.
type socket struct {
	path   string
	folder os.FileMode // the mode for recreating a missing folder; zero: do not recreate it

	mu     sync.Mutex // held during a bind, so that none follows Close
	bound  *net.UnixListener
	file   os.FileInfo // as last seen, so that an administrator's changes are preserved
	closed bool
	lost   error // nil while the file is there
}

// listen binds the socket. It replaces the socket file of a process that has died, and nothing else.
func listen(path string, mode os.FileMode) (*socket, error) {
	l, file, err := bind(path, mode, 0o755)
	if err != nil {
		return nil, err
	}
	s := &socket{path: path, bound: l, file: file}
	s.fileIntact() // takes note of the mode
	return s, nil
}

func bind(path string, mode, folder os.FileMode) (*net.UnixListener, os.FileInfo, error) {
	if err := checkPath(path, folder); err != nil {
		return nil, nil, err
	}
	if err := clearStale(path); err != nil {
		return nil, nil, err
	}
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: path, Net: "unix"})
	if errors.Is(err, unix.EADDRINUSE) { // another process bound it after clearStale
		return nil, nil, fmt.Errorf("%w: binding the Workload API socket: %v", identity.ErrExists, err)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("binding the Workload API socket: %w", err)
	}
	l.SetUnlinkOnClose(false)
	file, err := os.Lstat(path)
	if err == nil {
		err = durable.ChmodSocket(path, mode)
	}
	if err != nil {
		return nil, nil, errors.Join(fmt.Errorf("setting the permissions of the Workload API socket: %w", err),
			l.Close(), remove(path, file))
	}
	return l, file, nil
}

func (s *socket) current() *net.UnixListener {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.bound
}

// AcceptUnix continues with the new listener if rebind replaces the one that it waits on.
func (s *socket) AcceptUnix() (*net.UnixConn, error) {
	for {
		l := s.current()
		c, err := l.AcceptUnix()
		if err == nil || l == s.current() {
			return c, err
		}
	}
}

func (s *socket) Accept() (net.Conn, error) {
	c, err := s.AcceptUnix()
	if err != nil {
		return nil, err // and not a nil *net.UnixConn
	}
	return c, nil
}

func (s *socket) Addr() net.Addr { return &net.UnixAddr{Name: s.path, Net: "unix"} }

// Close may be called more than once.
func (s *socket) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return nil
	}
	s.closed = true
	return errors.Join(s.bound.Close(), remove(s.path, s.file))
}

// remove deletes path if it is still the given file.
func remove(path string, file os.FileInfo) error {
	now, err := os.Lstat(path)
	// Compare the time too, because the inode number of a removed file can be reused.
	if errors.Is(err, fs.ErrNotExist) ||
		err == nil && (file == nil || !os.SameFile(now, file) || !now.ModTime().Equal(file.ModTime())) {
		return nil
	}
	if err != nil {
		return err
	}
	return os.Remove(path)
}

// checkPath checks the path, and creates its folder with the mode folder unless that is zero.
func checkPath(path string, folder os.FileMode) error {
	if !filepath.IsAbs(path) {
		return fmt.Errorf(
			"%w: Workload API socket %q: the path must be absolute, because clients are given it as a URI",
			identity.ErrInvalid, path)
	}
	if err := socketpath.CheckForm(path); err != nil {
		return fmt.Errorf("%w: Workload API socket %q: %v", identity.ErrInvalid, path, err)
	}
	dir := filepath.Dir(path)
	if folder != 0 {
		if err := durable.MakeDirs(dir, folder); err != nil {
			return fmt.Errorf("creating the directory of the Workload API socket: %w", err)
		}
	}
	if _, err := os.Stat(dir); err != nil {
		return fmt.Errorf("inspecting the directory of the Workload API socket: %w", err)
	}
	if err := socketpath.CheckFolder(path); err != nil {
		return fmt.Errorf("%w: Workload API socket %q: %v", identity.ErrInvalid, path, err)
	}
	return nil
}

// clearStale removes a socket on which nobody listens any more.
func clearStale(path string) error {
	_, err := os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("inspecting the Workload API socket: %w", err)
	}
	if err := socketpath.CheckType(path); err != nil {
		return fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	c, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: path, Net: "unix"})
	if err == nil {
		c.Close()
		return fmt.Errorf("%w: another process listens on the Workload API socket %s. Stop it or choose another path",
			identity.ErrExists, path)
	}
	if !errors.Is(err, unix.ECONNREFUSED) { // a full queue, another type of socket, no permission: not ours to remove
		return fmt.Errorf(
			"%w: the Workload API socket %s seems to be in use (%v). Stop the process that uses it, or choose "+
				"another path",
			identity.ErrExists, path, err)
	}
	if err := os.Remove(path); err != nil {
		return fmt.Errorf("removing the stale Workload API socket: %w", err)
	}
	return nil
}

// Listen binds another Unix socket with the checks that New applies to the Workload API's.
func Listen(path string, mode os.FileMode) (net.Listener, error) {
	l, err := listen(path, mode)
	if err != nil {
		return nil, err
	}
	return l, nil
}
