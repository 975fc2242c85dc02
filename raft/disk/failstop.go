package disk

import (
	"errors"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"

	hraft "github.com/hashicorp/raft"
)

// errLogBroken is what raft gets once a write has failed.
var errLogBroken = errors.New("the log takes no more writes")

// FailStop wraps the log for a running raft. After one failed write it refuses all writes, and the node stops.
// Continuing would be unsafe. The failed transaction may be in bbolt's file although raft believes otherwise, so raft
// could put other entries before its end. Also, a kernel that failed to write a page reports success for the next
// fsync. The next start checks the file again.
type FailStop struct {
	*Log
	fail    func(error)
	running atomic.Bool // raft has its goroutines

	mu     sync.Mutex
	broken bool
}

// NewFailStop wraps a log. It calls fail with the reason when a write fails.
func NewFailStop(log *Log, fail func(error)) *FailStop { return &FailStop{Log: log, fail: fail} }

// MarkRunning records that raft has started its goroutines. From then on a failed Set ends the calling goroutine.
func (s *FailStop) MarkRunning() { s.running.Store(true) }

// Broken reports whether a write has failed.
func (s *FailStop) Broken() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.broken
}

func (s *FailStop) write(f func() error) error {
	if s.Broken() {
		return errLogBroken
	}
	err := f()
	if err != nil {
		s.mu.Lock()
		s.broken = true
		s.mu.Unlock()
		s.fail(fmt.Errorf(
			"writing the log: %w: this member stops, the others go on; see to its disk and start it again",
			err))
	}
	return err
}

// StoreLog implements hraft.LogStore.
func (s *FailStop) StoreLog(l *hraft.Log) error { return s.StoreLogs([]*hraft.Log{l}) }

// StoreLogs implements hraft.LogStore.
func (s *FailStop) StoreLogs(logs []*hraft.Log) error {
	return s.write(func() error { return s.Log.StoreLogs(logs) })
}

// DeleteRange implements hraft.LogStore.
func (s *FailStop) DeleteRange(from, to uint64) error {
	return s.write(func() error { return s.Log.DeleteRange(from, to) })
}

// Set implements hraft.StableStore. Raft would panic if it cannot store its term or vote. Set ends the calling
// goroutine instead, which runs its deferred calls, and the node's Run returns the reason.
func (s *FailStop) Set(key, val []byte) error {
	err := s.write(func() error { return s.Log.Set(key, val) })
	if err != nil && s.running.Load() {
		runtime.Goexit()
	}
	return err
}

// SetUint64 implements hraft.StableStore, like Set.
func (s *FailStop) SetUint64(key []byte, val uint64) error {
	err := s.write(func() error { return s.Log.SetUint64(key, val) })
	if err != nil && s.running.Load() {
		runtime.Goexit()
	}
	return err
}
