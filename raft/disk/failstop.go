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

// FailStop is the log as a running raft writes it: after the first write that failed it takes none, and the node stops.
// To go on would not be safe. bbolt may have the failed transaction in its file, where raft, which believes that it is
// not there, would put other entries in front of its end; and a kernel that could not write a page once says of the
// next fsync that all is well. What the file holds is looked at anew when the member starts again.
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
		s.fail(fmt.Errorf("writing the log: %w: this member stops, the others go on; see to its disk and start it again",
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

// Set implements hraft.StableStore. Raft panics when its term or vote cannot be kept: its goroutine ends here instead,
// with whatever it has deferred, and Run tells why.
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
