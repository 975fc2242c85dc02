// Package recentuse is a member's one memory of the calls, identities and secrets that have worked in the last day.
//
// It is a cache of the member's audit log, and knows nothing that the log does not. It takes each event when that has
// been recorded. After a restart it reads the earlier events back, but only once somebody needs them, because a member
// that starts has more urgent work.
package recentuse

import (
	"context"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/times"
)

const (
	// Window is how long a success counts.
	Window = 24 * time.Hour
	// kindBytes is the room of each kind of use, which is enough for about 50,000 of them.
	kindBytes = 20 << 20
	// keptBytes is what a full table keeps. It drops many rows at once, because it has to sort all of them for that.
	keptBytes = kindBytes - kindBytes/8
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
	// Grant is the ID of the intention or entry that allowed the use.
	Grant         string
	GrantRevision uint64 // of an entry
}

// Merge returns the later of two successes, with the later of their answers.
func (s Success) Merge(o Success) Success {
	if o.Allowed.After(s.Allowed) {
		s, o = o, s
	}
	s.Answered = times.Later(s.Answered, o.Answered)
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
	rows    map[Use]row
	bytes   int
	swept   time.Time
	crowded string    // the identity that has last lost successes for lack of room
	dropped time.Time // when it did
}

type row struct {
	Success
	owner
}

// owner says whose room a row takes.
type owner struct {
	source string // the proxy, agent, namespace or workload that has caused the row
	id     string // the identity that has had the success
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

// Crowded returns the identities that have lost most successes within the Window, because there was no room for them.
func (m *Memory) Crowded() (ids []string) {
	m.mu.Lock()
	defer m.mu.Unlock()

	for _, t := range m.tables {
		if m.cfg.Now().Sub(t.dropped) <= Window {
			ids = append(ids, t.crowded)
		}
	}
	return ids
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

// add returns the use's previous success.
func (m *Memory) add(u Use, s Success, by owner) Success {
	m.mu.Lock()
	defer m.mu.Unlock()

	t := m.tables[u.Kind]
	if t == nil {
		t = &table{rows: map[Use]row{}}
		m.tables[u.Kind] = t
	}
	if earlier, ok := t.rows[u]; ok {
		t.rows[u] = row{earlier.Merge(s), earlier.owner}
		return earlier.Success
	}

	// A program reads a secret once and may then hold it for months, so those rows stay until their room is needed.
	now := m.cfg.Now()
	isFull := t.bytes >= kindBytes
	if isFull || (u.Kind != Secret && now.Sub(t.swept).Abs() >= sweepEvery) {
		t.sweep(now)
	}
	if isFull && t.bytes > keptBytes {
		t.shrink(now)
	}

	t.rows[u] = row{s, by}
	t.bytes += u.size()
	return Success{}
}

func (t *table) remove(u Use) {
	delete(t.rows, u)
	t.bytes -= u.size()
}

func (t *table) sweep(now time.Time) {
	t.swept = now
	for u, r := range t.rows {
		if now.Sub(r.Allowed) > Window {
			t.remove(u)
		}
	}
}

// shrink takes room from the sources that have most. Within a source, it drops the oldest successes of the identity
// that has most. A source or an identity with less than its share thus loses nothing to the noise of another.
func (t *table) shrink(now time.Time) {
	type usedRow struct {
		use Use
		row
	}
	all := make([]*usedRow, 0, len(t.rows))
	for u, r := range t.rows {
		all = append(all, &usedRow{u, r})
	}
	slices.SortFunc(all, func(a, b *usedRow) int { return b.Allowed.Compare(a.Allowed) })
	TakeTurns(all, func(r *usedRow) owner { return r.owner })
	TakeTurns(all, func(r *usedRow) string { return r.source })

	t.crowded, t.dropped = all[len(all)-1].id, now
	for i := len(all) - 1; t.bytes > keptBytes; i-- {
		t.remove(all[i].use)
	}
}

// TakeTurns reorders items round-robin: the first one of each group, then the second one of each, and so on.
func TakeTurns[T any, K comparable](items []T, groupOf func(T) K) {
	var rounds [][]T
	taken := map[K]int{}
	for _, item := range items {
		group := groupOf(item)
		round := taken[group]
		taken[group]++
		if round == len(rounds) {
			rounds = append(rounds, nil)
		}
		rounds[round] = append(rounds[round], item)
	}
	copy(items, slices.Concat(rounds...))
}
