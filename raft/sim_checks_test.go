package raft_test

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/store"
)

// history is what happened in one simulation, and the checks on it.
type history struct {
	began time.Time

	lock     sync.Mutex
	failure  string         // the first
	schedule []string       // the faults, and with -simulate.log the members' logs
	seen     map[string]int // how often each thing happened that the simulation should exercise
	commands map[uint64]command
	states   map[uint64][sha256.Size]byte // by index
	acks     []ack                        // in the order of time and of index
	ops      []porcupine.Operation
	clock    int64 // orders the calls and returns of ops; virtual time has ties
}

// command is a log entry as the first member that applied it saw it.
type command struct {
	term, previous uint64
	data           string
}

// ack says that a write with this index had been acknowledged by a time.
type ack struct {
	at    time.Time
	index uint64
}

func (h *history) notef(format string, args ...any) {
	h.lock.Lock()
	defer h.lock.Unlock()
	if h.failure == "" {
		at := fmt.Sprintf("%8.3fs ", time.Since(h.began).Seconds())
		h.schedule = append(h.schedule, at+fmt.Sprintf(format, args...))
	}
}

func (h *history) count(what string) {
	h.lock.Lock()
	defer h.lock.Unlock()
	h.seen[what]++
}

func (h *history) failf(format string, args ...any) {
	h.notef("FAILED")
	h.lock.Lock()
	defer h.lock.Unlock()
	if h.failure == "" {
		h.failure = fmt.Sprintf(format, args...)
	}
}

// stopIfFailed ends the scheduler's goroutine after a failure.
func (h *history) stopIfFailed() {
	h.lock.Lock()
	defer h.lock.Unlock()
	if h.failure != "" {
		runtime.Goexit()
	}
}

// must is for the scheduler's goroutine.
func (h *history) must(err error) {
	if err != nil {
		h.failf("%v", err)
		h.stopIfFailed()
	}
}

// agree reports whether a value equals the first that was recorded at its index.
func agree[T comparable](h *history, first map[uint64]T, index uint64, value T) (T, bool) {
	h.lock.Lock()
	defer h.lock.Unlock()
	if _, ok := first[index]; !ok {
		first[index] = value
	}
	return first[index], first[index] == value
}

// checkedStore checks that all members apply the same commands, and have the same state at the same index.
type checkedStore struct {
	*store.Store
	p *process
}

func (s checkedStore) ApplyBatch(entries []raft.Entry) [][]byte {
	h, previous := s.p.w.history, s.Revision()
	for _, e := range entries {
		own := command{e.Term, previous, string(e.Data)}
		if first, ok := agree(h, h.commands, e.Index, own); !ok {
			h.failf("divergence: at index %d %s applies %+v, and another member applied %+v",
				e.Index, s.p.host.name, own, first)
		}
		previous = e.Index
	}
	defer s.checkState()
	return s.Store.ApplyBatch(entries)
}

func (s checkedStore) Restore(r io.Reader) error {
	if s.p.running.Load() {
		s.p.w.count("snapshot installed")
	}
	defer s.checkState()
	return s.Store.Restore(r)
}

func (s checkedStore) checkState() {
	h, sum := s.p.w.history, sha256.New()
	snapshot, err := s.Store.Snapshot()
	if err == nil {
		defer snapshot.Release()
		_, err = snapshot.WriteTo(sum)
	}
	if err != nil {
		h.failf("reading the state of %s: %v", s.p.host.name, err)
	} else if _, ok := agree(h, h.states, s.Revision(), [sha256.Size]byte(sum.Sum(nil))); !ok {
		h.failf("divergence: %s has another state at index %d", s.p.host.name, s.Revision())
	}
}

// Snapshot returns one that is written to the member's simulated disk.
func (s checkedStore) Snapshot() (raft.Snapshot, error) {
	snapshot, err := s.Store.Snapshot()
	return diskSnapshot{snapshot, s.p}, err
}

type diskSnapshot struct {
	raft.Snapshot
	p *process
}

func (s diskSnapshot) WriteTo(w io.Writer) (n int64, err error) {
	err = s.p.Write(func() (err error) {
		n, err = s.Snapshot.WriteTo(w)
		return err
	})
	return n, err
}

// checkStaleness checks that a member has every write that was acknowledged longer ago than its staleness. Then it
// makes no decision beyond max_staleness, whatever that setting is.
func (h *history) checkStaleness(p *process) {
	if p.LeaseIsStretched() {
		h.count("stretched lease")
	}
	staleness := p.Staleness()
	if staleness == 0 { // a leader rounds down
		staleness = time.Second
	}
	if staleness == raft.Never {
		return
	}
	if missed := h.acknowledgedBefore(time.Now().Add(-staleness)); missed.index > p.AppliedIndex() {
		h.failf("stale decision: %s reports a staleness of %v, and lacks write %d, acknowledged %v ago",
			p.host.name, staleness, missed.index, time.Since(missed.at))
	}
}

func (h *history) acknowledgedBefore(t time.Time) ack {
	h.lock.Lock()
	defer h.lock.Unlock()
	for _, a := range slices.Backward(h.acks) {
		if a.at.Before(t) {
			return a
		}
	}
	return ack{}
}

// registers is how many entries the clients read and write. An entry's hint is its value, which is unique.
const registers = 3

func register(key int, value string) identity.Entry {
	name := fmt.Sprint("r", key)
	return identity.Entry{
		ID: name, SPIFFEID: "spiffe://example.org/" + name, Hint: value,
		Selectors: []identity.Selector{"k8s:ns:shop"},
	}
}

// access is a client's read or write.
type access struct {
	key   int
	value string
	write bool
	err   error // of a write
}

func (h *history) tick() int64 {
	h.lock.Lock()
	defer h.lock.Unlock()
	h.clock++
	return h.clock
}

func (h *history) record(called int64, a access, index uint64) {
	returned := h.tick()
	h.lock.Lock()
	defer h.lock.Unlock()
	h.ops = append(h.ops, porcupine.Operation{Input: a, Call: called, Return: returned})
	if len(h.acks) == 0 || index > h.acks[len(h.acks)-1].index {
		h.acks = append(h.acks, ack{time.Now(), index})
	}
}

func (p *process) write(key int, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(p.alive, timeout)
	defer cancel()
	called := p.w.tick()
	value := fmt.Sprint("value-", called)
	e, err := p.store.Writer(p).UpdateEntry(ctx, time.Now(), register(key, value), 0)
	p.w.record(called, access{key, value, true, err}, e.Revision)
	return err
}

func (p *process) read(key int, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(p.alive, timeout)
	defer cancel()
	called := p.w.tick()
	if err := p.ReadBarrier(ctx); err != nil {
		return err
	}
	value := "no such entry"
	if e, ok := p.store.Entry(register(key, "").ID); ok {
		value = e.Hint
	}
	p.w.record(called, access{key: key, value: value}, 0)
	return nil
}

// checkHistory runs after all members have stopped.
func (h *history) checkHistory() {
	applied := map[string][]uint64{} // the indexes of each value
	for index, c := range h.commands {
		if _, rest, ok := strings.Cut(c.data, `"hint":"`); ok {
			value, _, _ := strings.Cut(rest, `"`)
			applied[value] = append(applied[value], index)
		}
	}
	var effective [registers][]porcupine.Operation
	writes := map[uint64]access{}
	for _, op := range h.ops {
		a := op.Input.(access)
		n, unknown := len(applied[a.value]), errors.Is(a.err, raft.ErrUnknownOutcome)
		if a.write && (n > 1 || !unknown && (n == 1) != (a.err == nil)) {
			h.failf("wrong outcome: the write of %s returned %v, and was applied %d times", a.value, a.err, n)
		}
		if unknown { // it may take effect at any later time
			op.Return = math.MaxInt64
		}
		if a.write && n > 0 {
			writes[applied[a.value][0]] = a
		}
		if !a.write || n > 0 {
			effective[a.key] = append(effective[a.key], op)
		}
	}
	// The model takes writes only in the order of the log. That is stricter than needed, and keeps the search short.
	before, now := map[string]string{}, [registers]string{}
	for _, index := range slices.Sorted(maps.Keys(writes)) {
		a := writes[index]
		before[a.value], now[a.key] = now[a.key], a.value
	}
	model := porcupine.Model{
		Init: func() any { return "" },
		Step: func(state, input, _ any) (bool, any) {
			a := input.(access)
			return a.write && state == before[a.value] || !a.write && state == a.value, a.value
		},
	}
	for key, ops := range effective {
		if h.seen["operation checked"] += len(ops); !porcupine.CheckOperations(model, ops) {
			h.failf("not linearizable: the %d operations on register %d", len(ops), key)
		}
	}
}

// logRecorder is a member's log handler.
type logRecorder struct {
	h      *history
	member string
}

// countedMessages are the log messages that show a mechanism at work.
var countedMessages = map[string]string{
	"the leader's process has exited; starting an election":                    "fast succession",
	"a majority cannot read or write through the leader; starting an election": "useless leader replaced",

	"transferred leadership, because this member is unhealthy; fix the cause": "sick leader replaced",

	"raft: clearing log suffix": "log truncated",
}

func (l logRecorder) Handle(_ context.Context, r slog.Record) error {
	if strings.Contains(r.Message, "#countersignstatediverged") { // a real divergence, or a false alarm
		l.h.failf("%s: %v", l.member, r)
	}
	if what := countedMessages[r.Message]; what != "" {
		l.h.count(what)
	}
	if *showLogs {
		var attrs []slog.Attr
		for a := range r.Attrs {
			attrs = append(attrs, a)
		}
		l.h.notef("    %s: %s %v", l.member, r.Message, attrs)
	}
	return nil
}

func (l logRecorder) Enabled(context.Context, slog.Level) bool { return true }
func (l logRecorder) WithAttrs([]slog.Attr) slog.Handler       { return l }
func (l logRecorder) WithGroup(string) slog.Handler            { return l }
