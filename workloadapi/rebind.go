package workloadapi

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"slices"
	"syscall"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/prose"
)

// checkEvery is how often the files of all sockets are checked. Each check is one system call of a microsecond or two.
// inotify would miss a folder that was moved or unmounted.
const checkEvery = 3 * time.Second

// rebind binds the socket again if its file is gone, for example because a cleaner of temporary files removed it. Open
// connections stay open. None is waiting to be accepted, because no client could connect since. The new file gets the
// old mode and owner. The checks of the first bind apply, so a file that someone else put there is neither replaced nor
// followed.
//
// rebound reports whether it bound the socket. The error says why it could not.
func (s *socket) rebind() (rebound bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed || s.fileIntact() {
		s.lost = nil
		return false, nil
	}
	l, file, err := bind(s.path, s.file.Mode().Perm(), s.folder)
	if err != nil {
		s.lost = fmt.Errorf("%w: the Workload API socket %s was removed, and cannot be recreated: %w",
			identity.ErrUnavailable, s.path, err)
		return false, s.lost
	}
	old := s.bound
	if was, ok := s.file.Sys().(*syscall.Stat_t); ok {
		if is, ok := file.Sys().(*syscall.Stat_t); ok && (was.Uid != is.Uid || was.Gid != is.Gid) {
			err = os.Lchown(s.path, int(was.Uid), int(was.Gid))
		}
	}
	s.bound, s.file, s.lost = l, file, nil
	if !s.fileIntact() { // this also records mode and owner
		err = errors.Join(err, errors.New("the Workload API socket was removed again right after it was recreated"))
	}
	return true, errors.Join(err, old.Close())
}

// fileIntact reports whether the path still leads to the bound file, whose inode number cannot be reused while we
// listen. The caller holds mu.
func (s *socket) fileIntact() bool {
	now, err := os.Lstat(s.path)
	switch {
	case err == nil && os.SameFile(now, s.file):
		s.file = now
		return true
	case err != nil && !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, syscall.ENOTDIR):
		return true // it cannot be seen, so it is not known to be gone
	}
	return false
}

// missing returns the reason, if any, why clients cannot connect. Unless now is set, it returns the result of the last
// check.
func (s *socket) missing(now bool) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.lost == nil && now && !s.closed && !s.fileIntact() {
		return fmt.Errorf("%w: the Workload API socket %s was removed. The agent will recreate it within %v",
			identity.ErrUnavailable, s.path, checkEvery)
	}
	return s.lost
}

// Listen binds a Unix socket as New does. It replaces only the stale socket of a dead process, and refuses a folder
// that others may write to. Close removes only the listener's own file. Until then, a running Server recreates the file
// if it is removed.
func (s *Server) Listen(path string, mode os.FileMode) (net.Listener, error) {
	return s.listen(path, mode)
}

func (s *Server) listen(path string, mode os.FileMode) (*socket, error) {
	l, err := listen(path, mode)
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sockets = append(slices.DeleteFunc(s.sockets, (*socket).isClosed), l)
	return l, nil
}

func (s *socket) isClosed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.closed
}

// otherSockets returns all open sockets except the public one.
func (s *Server) otherSockets() []*socket {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sockets = slices.DeleteFunc(s.sockets, (*socket).isClosed)
	return slices.Clone(s.sockets)
}

// Ready is nil while callers can reach the socket. Otherwise it says why not.
func (s *Server) Ready() error { return s.listener.socket.missing(true) }

// Notes say which of the other sockets, such as those of pods' volumes, cannot be reached although the agent is ready.
func (s *Server) Notes() (notes []string) {
	for _, l := range s.otherSockets() {
		if err := l.missing(false); err != nil {
			notes = append(notes, err.Error())
		}
	}
	if n := len(notes); n > maxNotes {
		notes = append(notes[:maxNotes], fmt.Sprintf("%s missing",
			prose.Count(n-maxNotes, "more socket is", "more sockets are")))
	}
	return notes
}

const maxNotes = 10

// rebind recreates removed socket files until ctx ends, and notifies recreated of each.
func (s *Server) rebind(ctx context.Context, recreated retry.Signal) {
	task.Task{
		Name: "recreate removed sockets", ReportedBy: "Ready and Notes, which name each missing socket",
		Log: s.log, Level: slog.LevelError, Message: "a Workload API socket was removed, and cannot be recreated",
		Backoff: retry.Backoff{Min: s.checkEvery, Max: s.checkEvery},
	}.Every(ctx, s.checkEvery, func(context.Context) error {
		var errs []error
		for _, l := range append(s.otherSockets(), s.listener.socket) {
			rebound, err := l.rebind()
			if rebound {
				s.log.Warn("a Workload API socket was removed: it has been created again",
					"socket", l.path, "error", err)
				recreated.Notify()
			} else if err != nil && len(errs) < maxNotes {
				errs = append(errs, err)
			}
		}
		return errors.Join(errs...)
	})
}
