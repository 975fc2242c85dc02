// Package recentuse is a member's one memory of the calls, identities and secrets that have worked in the last day.
//
// It is a cache of the member's audit log, and knows nothing that the log does not. It takes each event when that has
// been recorded. After a restart it reads the earlier events back, but only once somebody needs them, because a member
// that starts has more urgent work.
package recentuse

import (
	"context"
	"sync"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/internal/task/retry"
)

const (
	// Window is how long a success counts.
	Window = 24 * time.Hour
	// kindBytes is the room of each kind of use, which is enough for about 50,000 of them.
	kindBytes = 20 << 20
	// sourceBytes is how much of that one proxy, agent or workload may take, so that it cannot push out the others.
	sourceBytes = kindBytes / 8
	// sweepEvery is the least time between two searches for old successes.
	sweepEvery = time.Minute
)

// Config is what a Memory needs.
type Config struct {
	Now func() time.Time
	// ReadLog must call each with this member's records that the filter selects, and return what is missing of them.
	ReadLog func(ctx context.Context, f audit.Filter, each func(*audit.Record)) (gaps []string)
}

// Success is the latest success of a Use. A call's times are by the clock of the node that reported it.
type Success struct {
	Allowed time.Time
	// Answered is when the destination's program is last known to have taken a call. It is zero if that is not known.
	Answered time.Time
	ID       string // the SPIFFE ID that was issued
	// Grant is the ID of the intention or entry, or the key of the secret policy, that allowed the use.
	Grant         string
	GrantRevision uint64 // of an entry
}

// Merge returns the later of two successes, with the later of their answers.
func (s Success) Merge(o Success) Success {
	if o.Allowed.After(s.Allowed) {
		s, o = o, s
	}
	if o.Answered.After(s.Answered) {
		s.Answered = o.Answered
	}
	return s
}

// Memory is safe for concurrent use.
type Memory struct {
	cfg     Config
	started time.Time
	wanted  retry.Signal  // somebody needs the events from before the start
	read    chan struct{} // closed when they have been read

	mu     sync.Mutex
	tables map[Kind]*table
	gaps   []string // of the events from before the start
}

type table struct {
	rows     map[Use]row
	bytes    int
	bySource map[string]int // bytes
	swept    time.Time
	dropped  time.Time // when a success last found no room
}

type row struct {
	Success
	source string // who has caused the row
}

// New starts nothing.
func New(cfg Config) *Memory {
	return &Memory{
		cfg: cfg, started: cfg.Now(), wanted: retry.NewSignal(), read: make(chan struct{}), tables: map[Kind]*table{},
	}
}

// Run reads the events from before the member's start when Recall first asks for them.
func (m *Memory) Run(ctx context.Context) {
	select {
	case <-m.wanted:
	case <-ctx.Done():
		return
	}

	var gaps []string
	if since := m.cfg.Now().Add(-Window); since.Before(m.started) {
		filter := audit.Filter{Since: since, Actions: actions(), Outcome: audit.OK}
		gaps = m.cfg.ReadLog(ctx, filter, func(r *audit.Record) { m.Note(&r.Event) })
	}

	m.mu.Lock()
	m.gaps = gaps
	m.mu.Unlock()
	close(m.read)
}

// Recall waits until the memory has the events from before the member's start, or until ctx ends. It reports whether
// the memory has them. The reading goes on in either case.
func (m *Memory) Recall(ctx context.Context) bool {
	m.wanted.Notify()
	select {
	case <-m.read:
		return true
	case <-ctx.Done():
		return false
	}
}

// LogGaps says what Recall could not find in the audit log, while that still matters.
func (m *Memory) LogGaps() []string {
	m.mu.Lock()
	defer m.mu.Unlock()

	if m.cfg.Now().Sub(m.started) > Window {
		return nil
	}
	return m.gaps
}

// Overflowed reports whether a success within the Window has found no room.
func (m *Memory) Overflowed() bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	for _, t := range m.tables {
		if m.cfg.Now().Sub(t.dropped) <= Window {
			return true
		}
	}
	return false
}

// Last returns the latest success of a use. It may be older than the Window.
func (m *Memory) Last(u Use) (Success, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()

	t := m.tables[u.Kind]
	if t == nil {
		return Success{}, false
	}
	r, ok := t.rows[u]
	return r.Success, ok
}

// Successes returns a copy of the uses of one kind that have worked within the Window.
func (m *Memory) Successes(kind Kind) map[Use]Success {
	m.mu.Lock()
	defer m.mu.Unlock()

	all, now := map[Use]Success{}, m.cfg.Now()
	if t := m.tables[kind]; t != nil {
		for u, r := range t.rows {
			if now.Sub(r.Allowed) <= Window {
				all[u] = r.Success
			}
		}
	}
	return all
}

func (m *Memory) add(u Use, s Success, source string) {
	m.mu.Lock()
	defer m.mu.Unlock()

	t := m.tables[u.Kind]
	if t == nil {
		t = &table{rows: map[Use]row{}, bySource: map[string]int{}}
		m.tables[u.Kind] = t
	}
	if earlier, ok := t.rows[u]; ok {
		t.rows[u] = row{earlier.Merge(s), earlier.source}
		return
	}

	// A program reads a secret once and may then hold it for months, so those rows stay until their room is needed.
	now := m.cfg.Now()
	if u.Kind != Secret || !t.hasRoom(source) {
		t.sweep(now)
	}
	if !t.hasRoom(source) {
		t.dropped = now
		return
	}

	t.rows[u] = row{s, source}
	t.bytes += u.size()
	t.bySource[source] += u.size()
}

func (t *table) hasRoom(source string) bool {
	return t.bytes < kindBytes && t.bySource[source] < sourceBytes
}

func (t *table) sweep(now time.Time) {
	if now.Sub(t.swept).Abs() < sweepEvery {
		return
	}

	t.swept = now
	for u, r := range t.rows {
		if now.Sub(r.Allowed) <= Window {
			continue
		}
		delete(t.rows, u)
		t.bytes -= u.size()
		t.bySource[r.source] -= u.size()
		if t.bySource[r.source] == 0 {
			delete(t.bySource, r.source)
		}
	}
}
