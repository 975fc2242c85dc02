package workloadapi

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"

	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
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

// share restores the shared link if one is configured and missing.
func (s *Server) share() error {
	if s.shared == "" {
		return nil
	}
	return s.listener.socket.share(s.shared)
}

// keepShared checks the shared link at intervals and after a socket was bound again, until ctx ends.
func (s *Server) keepShared(ctx context.Context, rebound retry.Signal) {
	task.Task{
		Name: "share the Workload API socket with containers", Log: s.log.With("socket", s.shared),
		Level: slog.LevelError, Message: "containers cannot reach the Workload API through the shared directory",
		Backoff: retry.Backoff{Min: s.checkEvery, Max: s.checkEvery}, Wake: rebound,
	}.Every(ctx, s.checkEvery, func(context.Context) error { return s.share() })
}
