package export

import (
	"context"
	"slices"
	"time"

	"golang.org/x/sync/semaphore"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
)

// This file is a k-way merge of the members' logs. It keeps the order of each log, and takes the earliest of their next
// records. A member that is still reading its files is waited for. One that has reached the end of its log may have
// nothing to say, so it is waited for only briefly.

const (
	// queueBytes bounds the lines of one member that wait for their turn. Beyond it, that member stops reading.
	queueBytes = 2 << 20
	// reorderWindow is how long a record waits for an earlier one from a member that is live.
	reorderWindow = 250 * time.Millisecond
)

type sourceState uint8

const (
	reading sourceState = iota // it has old records to send, or the news that there are none
	live                       // it sends records as they are written
	paused                     // it has finished, or does not answer
)

// source is one member's log. Its methods are for the goroutine that reads that log.
type source struct {
	member  string
	room    *semaphore.Weighted // of queueBytes
	updates chan<- update
	damaged bool // the caller has been told so

	// merge.run owns these.
	state   sourceState
	queue   []queuedLine
	reached time.Time // zero until its search has taken long enough to report progress
}

type queuedLine struct {
	text          string
	time, arrived time.Time
	live          bool
}

// cost is what the line takes of queueBytes, its place in the queue included.
func (l *queuedLine) cost() int64 { return int64(min(len(l.text), audit.MaxLine)) + 80 }

// update is a source's message to the merge.
type update struct {
	from    *source
	lines   []queuedLine
	state   *sourceState // nil: unchanged
	warning string
	reached time.Time // zero: unchanged
}

func (s *source) post(ctx context.Context, u update) {
	u.from = s
	select {
	case s.updates <- u:
	case <-ctx.Done():
	}
}

// deliver waits until there is room for the part.
func (s *source) deliver(ctx context.Context, part *logPart) error {
	if part.Damaged && !s.damaged {
		s.damaged = true
		s.warn(ctx, "its audit log is damaged, so records may be missing. On that member, run: `countersign audit "+
			"verify`")
	}
	u, cost := update{state: new(reading), reached: api.TimeFromWire(part.Reached)}, int64(0)
	if part.Live {
		u.state = new(live)
	}
	for _, text := range part.Lines {
		l := queuedLine{text: text, time: audit.TimeOf(text), live: part.Live}
		// Only a flood of damaged, tiny lines makes one part cost more than the whole room.
		if cost+l.cost() > queueBytes/2 {
			if err := s.enqueue(ctx, u, cost); err != nil {
				return err
			}
			u.lines, cost = nil, 0
		}
		u.lines, cost = append(u.lines, l), cost+l.cost()
	}
	return s.enqueue(ctx, u, cost)
}

func (s *source) enqueue(ctx context.Context, u update, cost int64) error {
	if err := s.room.Acquire(ctx, cost); err != nil {
		return err
	}
	s.post(ctx, u)
	return ctx.Err()
}

// pause lets the merge go on without the source, until it delivers again. The warning may be empty.
func (s *source) pause(ctx context.Context, warning string) {
	s.post(ctx, update{state: new(paused), warning: warning})
}

func (s *source) warn(ctx context.Context, warning string) { s.post(ctx, update{warning: warning}) }

// merge belongs to one goroutine.
type merge struct {
	sources []*source
	updates chan update
	send    func(*adminv1.ClusterRecords) error

	tail   int      // how many of the old records are wanted; 0: all, or they have been sent
	newest []string // the candidates for those

	// These two are for the warnings of a tail, whose period is known only when its records are.
	since     time.Time
	knownGaps func(since time.Time) []string

	out      *adminv1.ClusterRecords
	outBytes int
}

func newMerge(tail int, send func(*adminv1.ClusterRecords) error) *merge {
	return &merge{updates: make(chan update), send: send, tail: tail, out: &adminv1.ClusterRecords{}}
}

// warnOfGaps adds the warnings about logs that cannot be read. It must be called before run.
func (m *merge) warnOfGaps(since time.Time, knownGaps func(since time.Time) []string) {
	m.since, m.knownGaps = since, knownGaps
	if m.tail == 0 {
		m.out.Warnings = append(knownGaps(since), m.out.Warnings...)
	}
}

// emitTail sends the newest of the old records. If there are as many as were wanted, no earlier one is missed.
func (m *merge) emitTail() error {
	since := m.since
	if len(m.newest) == m.tail {
		since = audit.TimeOf(m.newest[0])
	}
	m.out.Warnings = append(m.out.Warnings, m.knownGaps(since)...)

	err := m.emit(m.newest...)
	m.tail, m.newest = 0, nil
	return err
}

func (m *merge) add(member string) *source {
	s := &source{member: member, room: semaphore.NewWeighted(queueBytes), updates: m.updates}
	m.sources = append(m.sources, s)
	return s
}

func (m *merge) has(member string) bool {
	return slices.ContainsFunc(m.sources, func(s *source) bool { return s.member == member })
}

// run returns when all sources have paused and their lines are sent, or when ctx ends. It calls onTick at each tick.
func (m *merge) run(ctx context.Context, tick <-chan time.Time, onTick func()) error {
	for {
		due, err := m.drain()
		if err == nil {
			err = m.flush()
		}
		if err != nil || !slices.ContainsFunc(m.sources, func(s *source) bool { return s.state != paused }) {
			return err
		}
		select {
		case u := <-m.updates:
			m.apply(u)
		case <-due:
		case <-tick:
			onTick()
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// sendRest sends the lines that have arrived, and waits for no member. It follows a run that has ended early.
func (m *merge) sendRest() error {
	for _, s := range m.sources {
		s.state = paused
	}
	if _, err := m.drain(); err != nil {
		return err
	}
	return m.flush()
}

func (m *merge) apply(u update) {
	now := time.Now()
	for _, l := range u.lines {
		l.arrived = now
		u.from.queue = append(u.from.queue, l)
	}
	if u.state != nil {
		u.from.state = *u.state
	}
	if u.warning != "" {
		m.out.Warnings = append(m.out.Warnings, "member "+u.from.member+": "+u.warning)
	}
	if !u.reached.IsZero() {
		u.from.reached = u.reached
		m.out.Reached = api.TimeToWire(m.reached())
	}
}

// reached returns the time up to which the slowest member has searched. The search for a tail goes back in time.
func (m *merge) reached() (slowest time.Time) {
	for _, s := range m.sources {
		isBehind := s.reached.Before(slowest)
		if m.tail > 0 {
			isBehind = s.reached.After(slowest)
		}
		if s.state == reading && !s.reached.IsZero() && (slowest.IsZero() || isBehind) {
			slowest = s.reached
		}
	}
	return slowest
}

// drain emits the lines whose turn has come. due fires when the next one has waited for its reorder window.
func (m *merge) drain() (due <-chan time.Time, err error) {
	for err == nil {
		first, waitFor := m.earliest()
		switch {
		case waitFor == reading:
			return nil, nil
		case m.tail > 0 && first != nil:
			m.newest = append(m.newest, first.pop())
			m.newest = m.newest[max(0, len(m.newest)-m.tail):]
		case m.tail > 0:
			err = m.emitTail()
		case first == nil:
			return nil, nil
		case waitFor == live && time.Since(first.queue[0].arrived) < reorderWindow:
			return time.After(reorderWindow - time.Since(first.queue[0].arrived)), nil
		default:
			err = m.emit(first.pop())
		}
	}
	return nil, err
}

// earliest returns the source with the earliest next line, if any. waitFor is the least advanced state among the
// sources without a line. While the tail is being chosen, new records do not count.
func (m *merge) earliest() (first *source, waitFor sourceState) {
	waitFor = paused
	for _, s := range m.sources {
		switch {
		case len(s.queue) == 0:
			waitFor = min(waitFor, s.state)
		case m.tail > 0 && s.queue[0].live:
		case first == nil || s.queue[0].time.Before(first.queue[0].time):
			first = s
		}
	}
	return first, waitFor
}

func (s *source) pop() string {
	l := s.queue[0]
	s.queue[0], s.queue = queuedLine{}, s.queue[1:]
	s.room.Release(l.cost())
	return l.text
}

func (m *merge) emit(lines ...string) error {
	for _, line := range lines {
		m.out.Lines = append(m.out.Lines, line)
		if m.outBytes += len(line) + 1; m.outBytes >= auditBatch {
			if err := m.flush(); err != nil {
				return err
			}
		}
	}
	return nil
}

func (m *merge) flush() error {
	out := m.out
	if len(out.Lines)+len(out.Warnings) == 0 && out.Reached == nil {
		return nil
	}
	m.out, m.outBytes = &adminv1.ClusterRecords{}, 0
	return m.send(out)
}
