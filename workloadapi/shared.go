package workloadapi

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
)

// share hard-links the socket into an otherwise empty folder. Containers must mount a folder, because the mount of a
// single file goes stale when the agent restarts. The socket's own folder will not do: it holds the keys of all pods of
// the node, which a container's root could read.
func (s *socket) share(path string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed || !s.fileIntact() {
		return nil
	}
	if now, err := os.Lstat(path); err == nil && os.SameFile(now, s.file) {
		return nil
	}
	if err := checkPath(path, 0o755); err != nil {
		return err
	}
	next := path + ".new"
	if err := os.Remove(next); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("sharing the Workload API socket: %w", err)
	}
	// whatever the umask
	if err := errors.Join(os.Chmod(filepath.Dir(path), 0o755), os.Link(s.path, next)); err != nil {
		return fmt.Errorf("sharing the Workload API socket: %w", err)
	}
	if err := os.Rename(next, path); err != nil {
		return fmt.Errorf("sharing the Workload API socket: %w", err)
	}
	return nil
}

// shareAgain restores the shared link if needed. It logs a repeated error only once.
func (s *Server) shareAgain() {
	if s.shared == "" {
		return
	}
	err := s.listener.socket.share(s.shared)
	if err != nil && (s.shareErr == nil || s.shareErr.Error() != err.Error()) {
		s.log.Error("containers cannot reach the Workload API by the shared folder", "socket", s.shared, "error", err)
	}
	s.shareErr = err
}
