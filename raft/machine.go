package raft

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/raft/disk"
)

// Entry is one committed command.
type Entry struct {
	// Index is the command's place in the log: growing, with gaps (the log also holds raft's own entries).
	Index uint64
	// Term is the election term in which it was proposed.
	Term uint64
	// Data is what was proposed. It is shared: it MUST NOT be changed, and not be kept without a copy.
	Data []byte
}

// StateMachine is what the log drives. All methods but the returned Snapshot's are called one at a time.
type StateMachine interface {
	// ApplyBatch applies committed entries in order and answers each.
	//
	// It MUST be deterministic: the same entries give the same state and the same answers on every member;
	// so no clock, no randomness, no map order. It MUST make the index of the last entry part of the state
	// in the same write. A command that is refused is an answer, not a failure.
	//
	// Between releases, only an answer's code and data MUST stay the same. Its message for people may be
	// reworded, because members compare their states and not their answers. So that message MUST NOT become
	// part of the state.
	//
	// A machine that cannot go on (a command of a version it does not know, a full disk) MUST return fewer
	// answers than entries: those of the entries before the one it stopped at. The node then gives it no
	// further entry, takes no further snapshot, and its Run returns an error.
	ApplyBatch([]Entry) [][]byte

	// Snapshot captures the state at this moment. It MUST return without waiting for a sync or the network:
	// ApplyBatch waits for it, and is called again while the snapshot is still being written out.
	Snapshot() (Snapshot, error)

	// Restore replaces the whole state with what a Snapshot wrote. It MUST change nothing when the bytes are
	// truncated or damaged, and MUST leave AppliedIndex as it was when that snapshot was captured.
	Restore(io.Reader) error

	// AppliedIndex is the index of the last entry in the state, 0 when the state is empty. At start it MUST
	// be that of a state known to be whole: a machine that was not closed cleanly answers 0 and is rebuilt
	// from snapshot and log.
	AppliedIndex() (uint64, error)
}

// Snapshot is a state captured by a StateMachine.
type Snapshot interface {
	// WriteTo streams the state. The same state MUST give the same bytes on every member.
	WriteTo(w io.Writer) (int64, error)
	// Release frees what the snapshot holds. It is called once, whether WriteTo was called or not.
	Release()
}

// errStopped is what entries get once the state machine cannot go on.
var errStopped = errors.New("the state machine stopped applying changes")

// fsm lets hashicorp/raft drive a StateMachine, and knows how far it got.
type fsm struct {
	machine StateMachine
	fail    func(error)
	timed   func(time.Duration) // Config.Applied

	// onCommitted, if set, is told the last entry of each batch before it is applied. Set before raft starts.
	onCommitted func(index, term uint64)
	// onConfigured, if set, is told each committed configuration. Set before raft starts.
	onConfigured func(term uint64, data []byte)
	// onChanged, if set, is called with driving held after the machine has changed. Set before raft starts.
	onChanged func()
	// onPersist, if set, is called before a snapshot is written. Set before raft starts.
	onPersist func()

	driving sync.Mutex // held over each use of the machine

	mu            sync.Mutex
	applied       uint64          // last entry in the state machine
	delivered     uint64          // last entry that raft has delivered; after a start it may trail applied
	advanced      retry.Broadcast // when applied grows
	stopped       bool            // the machine refused an entry
	restoreErr    error           // of the last Restore
	logged, saved uint64          // bytes of all entries that raft has delivered, and of those that a snapshot has
}

var _ hraft.BatchingFSM = (*fsm)(nil)

func newFSM(m StateMachine, fail func(error)) *fsm {
	return &fsm{machine: m, fail: fail}
}

// ApplyBatch implements hraft.BatchingFSM. An answer is the machine's []byte, or errStopped.
func (f *fsm) ApplyBatch(logs []*hraft.Log) []any {
	f.driving.Lock()
	defer f.driving.Unlock()
	f.mu.Lock()
	for _, l := range logs {
		f.logged += uint64(len(l.Data))
		f.delivered = l.Index
	}
	f.mu.Unlock()
	return f.applyLocked(logs)
}

// unsavedBytes is the size of the commands behind the newest snapshot. After a start, raft delivers them all again.
func (f *fsm) unsavedBytes() uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.logged - f.saved
}

// saving returns the function to call once a snapshot has all that raft has delivered until now.
func (f *fsm) saving() (saved func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	logged := f.logged
	return func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.saved = max(f.saved, logged)
	}
}

func (f *fsm) applyLocked(logs []*hraft.Log) []any {
	answers := make([]any, len(logs))
	entries := make([]Entry, 0, len(logs))
	at := make([]int, 0, len(logs)) // entries[i] is logs[at[i]]
	applied, stopped := f.state()
	for i, l := range logs {
		if l.Type == hraft.LogConfiguration && f.onConfigured != nil {
			f.onConfigured(l.Term, l.Data)
		}
		// After a restart raft replays the log from the snapshot on. Skip the entries that the machine already has.
		if l.Type != hraft.LogCommand || l.Index <= applied {
			continue
		}
		entries = append(entries, Entry{Index: l.Index, Term: l.Term, Data: l.Data})
		at = append(at, i)
	}
	if len(entries) == 0 {
		return answers
	}
	var results [][]byte
	if !stopped {
		if last := entries[len(entries)-1]; f.onCommitted != nil {
			f.onCommitted(last.Index, last.Term) // the followers apply it at the same time
		}
		start := time.Now()
		results = f.machine.ApplyBatch(entries)
		if f.timed != nil {
			f.timed(time.Since(start))
		}
	}
	done := min(len(results), len(entries))
	for i, where := range at {
		if i < done {
			answers[where] = results[i]
		} else {
			answers[where] = errStopped
		}
	}
	if done > 0 {
		f.advance(entries[done-1].Index)
	}
	if done < len(entries) && !stopped {
		f.mu.Lock()
		f.stopped = true
		f.mu.Unlock()
		f.fail(fmt.Errorf("cannot apply Raft entry %d (%w). Look for the cause in this member's log, or upgrade the "+
			"member if it runs an older release",
			entries[done].Index, errStopped))
	}
	return answers
}

// replay applies at most replayBatch entries after index at, up to the committed index to, and returns the index
// reached. Raft may deliver the same entries concurrently; the second delivery is skipped.
func (f *fsm) replay(logs *disk.Log, at, to uint64) (uint64, error) {
	f.driving.Lock()
	defer f.driving.Unlock()
	at = max(at, f.appliedIndex())
	end := min(to, at+replayBatch)
	commands := make([]*hraft.Log, 0, replayBatch)
	for i := at + 1; i <= end; i++ {
		l := new(hraft.Log)
		if err := logs.GetLog(i, l); err != nil {
			return at, fmt.Errorf("reading log entry %d: %w", i, err)
		}
		if l.Type == hraft.LogCommand {
			commands = append(commands, l)
		}
	}
	f.applyLocked(commands)
	if _, stopped := f.state(); stopped {
		return at, errStopped
	}
	return end, nil
}

// Apply implements hraft.FSM; raft calls ApplyBatch instead.
func (f *fsm) Apply(l *hraft.Log) any { return f.ApplyBatch([]*hraft.Log{l})[0] }

func (f *fsm) state() (applied uint64, stopped bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.applied, f.stopped
}

func (f *fsm) appliedIndex() uint64 {
	applied, _ := f.state()
	return applied
}

func (f *fsm) advance(index uint64) {
	if f.onChanged != nil {
		f.onChanged()
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.applied = index
	f.advanced.Notify()
}

// wait tells whether the entry at index was applied before ctx ended or the node closed.
func (f *fsm) wait(ctx context.Context, closed <-chan struct{}, index uint64) bool {
	for {
		f.mu.Lock()
		ok, advanced := f.applied >= index, f.advanced.Changed()
		f.mu.Unlock()
		if ok {
			return true
		}
		select {
		case <-advanced:
		case <-ctx.Done():
			return false
		case <-closed:
			return false
		}
	}
}

// Snapshot implements hraft.FSM.
func (f *fsm) Snapshot() (hraft.FSMSnapshot, error) {
	f.driving.Lock()
	defer f.driving.Unlock()
	applied, stopped := f.state()
	if stopped {
		return nil, errStopped
	}
	// A snapshot lets raft compact the log. Entries that the machine acknowledged but did not keep would then be lost.
	has, err := f.machine.AppliedIndex()
	if err != nil {
		return nil, fmt.Errorf("reading the state machine's index: %w", err)
	}
	if has < applied {
		return nil, fmt.Errorf("cannot take a Raft snapshot, because this member's stored state is inconsistent. It "+
			"is at entry %d although entry %d was already applied. This is probably a bug in Countersign",
			has, applied)
	}
	f.mu.Lock()
	delivered := f.delivered
	f.mu.Unlock()
	if delivered < applied { // raft would label the snapshot with an earlier index than that of its contents
		return nil, hraft.ErrNothingNewToSnapshot
	}
	s, err := f.machine.Snapshot()
	if err != nil {
		return nil, err
	}
	return snapshot{s: s, saved: f.saving(), onPersist: f.onPersist}, nil
}

// Restore implements hraft.FSM.
func (f *fsm) Restore(r io.ReadCloser) error {
	defer r.Close()
	f.driving.Lock()
	defer f.driving.Unlock()
	index, err := uint64(0), f.machine.Restore(r)
	if err == nil {
		index, err = f.machine.AppliedIndex()
	}
	f.mu.Lock()
	f.restoreErr, f.saved = err, f.logged
	if err == nil {
		f.delivered = index
	}
	f.mu.Unlock()
	if err != nil {
		return fmt.Errorf("restoring the state machine: %w", err)
	}
	f.advance(index)
	return nil
}

func (f *fsm) restoreFailure() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.restoreErr
}

// snapshot lets raft store a Snapshot.
type snapshot struct {
	s         Snapshot
	saved     func()
	onPersist func()
}

func (s snapshot) Persist(sink hraft.SnapshotSink) error {
	if s.onPersist != nil {
		s.onPersist()
	}
	if _, err := s.s.WriteTo(sink); err != nil {
		sink.Cancel()
		return fmt.Errorf("writing snapshot: %w", err)
	}
	if err := sink.Close(); err != nil {
		return err
	}
	s.saved()
	return nil
}

func (s snapshot) Release() { s.s.Release() }
