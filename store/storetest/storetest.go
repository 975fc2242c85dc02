// Package storetest gives tests the real store behind a synchronous log that can inject faults.
package storetest

import (
	"context"
	"encoding/json"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/raft"
	"countersign.io/countersign/store"
)

// State has all reads and all writes of a store, so it satisfies the interfaces that the store's consumers declare.
type State struct {
	*store.Store
	*store.Writer
	Log *Log

	t testing.TB
}

// New opens an empty store at the level. The store is closed when the test ends.
func New(t testing.TB, td spiffeid.TrustDomain, level uint32) *State {
	t.Helper()
	st, err := store.Open(store.Config{Dir: filepath.Join(t.TempDir(), "state"), TrustDomain: td})
	if err != nil {
		t.Fatal(err)
	}
	log := &Log{store: st, proposed: make(map[string]int)}
	s := &State{Store: st, Writer: st.Writer(log), Log: log, t: t}
	t.Cleanup(func() {
		if err := st.Err(); err != nil {
			t.Error(err)
		}
		if err := st.Close(); err != nil {
			t.Error(err)
		}
	})
	s.Must(s.SetLevel(context.Background(), level))
	return s
}

// Must ends the test if a write failed.
func (s *State) Must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

// Commit applies a command without the Writer's checks, as a member of another version could have proposed it. It ends
// the test if the store refuses the command.
func (s *State) Commit(command string, now time.Time, data any) {
	s.t.Helper()
	cmd, err := json.Marshal(map[string]any{"type": command, "time": now, "data": data})
	s.Must(err)
	raw, err := s.Log.Propose(context.Background(), append([]byte{1}, cmd...))
	s.Must(err)
	var result struct{ Code, Message string }
	s.Must(json.Unmarshal(raw, &result))
	if result.Code != "" {
		s.t.Fatalf("%s: %s", command, result.Message)
	}
}

// A Fault decides what happens to a proposal. If lost is not nil, the command is not applied and the proposer gets that
// error. If late is not nil, the command is applied and the proposer gets that error in place of the result. The log
// runs one Fault at a time; a Fault must not call the log.
type Fault func() (lost, late error)

// Log is a store.Log that applies each command before Propose returns. It is safe for concurrent use.
type Log struct {
	store *store.Store

	mu       sync.Mutex // held while a command is applied
	fault    Fault
	proposed map[string]int // by type of command
}

// Propose implements store.Log.
func (l *Log) Propose(_ context.Context, cmd []byte) ([]byte, error) {
	var header struct{ Type string }
	if err := json.Unmarshal(cmd[1:], &header); err != nil {
		return nil, err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.proposed[header.Type]++
	var lost, late error
	if l.fault != nil {
		lost, late = l.fault()
	}
	if lost != nil {
		return nil, lost
	}
	results := l.store.ApplyBatch([]raft.Entry{{Index: l.store.Revision() + 1, Term: 1, Data: cmd}})
	if len(results) == 0 {
		return nil, l.store.Err()
	}
	if late != nil {
		return nil, late
	}
	return results[0], nil
}

// Inject consults the fault for every proposal from now on. It replaces the previous fault; nil removes it.
func (l *Log) Inject(fault Fault) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.fault = fault
}

// Fail rejects every proposal with err, as a log without a leader does. Fail(nil) ends the outage.
func (l *Log) Fail(err error) {
	l.Inject(func() (lost, late error) { return err, nil })
}

// Proposed counts the proposals of a type of command, such as "admit_agent", including those that failed.
func (l *Log) Proposed(command string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.proposed[command]
}
