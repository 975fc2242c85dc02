package audit

import (
	"context"
	"fmt"
	"io"
	"slices"
	"sort"
	"strconv"
	"sync"
	"time"

	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/prose"
)

const (
	// maxBacklog limits the bytes queued in memory for a stalled output. The output gets later records from the files,
	// or misses them if there are no files.
	maxBacklog = 8 << 20
	firstWait  = 100 * time.Millisecond
	maxWait    = 10 * time.Second
	// A Confirmer is asked to confirm after this much time or this many bytes, which limits what it may receive twice.
	confirmInterval = time.Minute
	confirmBytes    = maxBacklog / 2
)

// Line is one record on its way to an output.
type Line struct {
	Time    time.Time
	Action  Action
	Outcome Outcome
	Text    []byte // without the newline; read-only
}

// Sink is a destination for lines.
type Sink interface {
	// Write must return nil only once the lines have been handed over, and an error soon after ctx ended. After an
	// error it is called with the same lines again.
	Write(ctx context.Context, lines []Line) error
	// Close closes the sink. A later Write may reopen it.
	Close() error
}

// Confirmer is a Sink that can lose lines after Write has returned. Unconfirmed lines are sent again.
type Confirmer interface {
	Sink
	// Confirm must return nil only if every line written since Write opened the sink has arrived. The next Write
	// reopens the sink; a Write without lines does only that.
	Confirm(ctx context.Context) error
	// Lost returns a channel that is closed once a written line may have been lost, or nil if the sink is not open.
	Lost() <-chan struct{}
}

// Output is a Sink, and whether decisions wait for it.
type Output struct {
	Name     string
	Required bool
	Sink     Sink
	// Setting names the output's configuration setting in errors. It may be empty.
	Setting string
	// Mark names the file, next to the records, that stores a Confirmer's confirmed position, so that the next run
	// resumes there. If it is empty, each run sends only its own records.
	Mark string
}

// output sends durable records to a sink, in order.
//
// Three record numbers track its progress: last is durable, sent was handed over, and acked has arrived. When the sink
// fails or disconnects, sent is reset to acked. The next records come from the queue, or from the files if the queue
// overflowed or the process restarted.
type output struct {
	Output
	l       *Log
	wake    retry.Signal
	confirm Confirmer // nil: a successful Write means that the lines have arrived

	// Owned by the output's goroutine.
	replay       *replayer // nil: there are no files
	suspect      bool      // the sink may be broken, so a write counts only once it is confirmed
	began        time.Time
	unackedBytes int // bytes sent since then that are not confirmed

	mu                sync.Mutex
	queue             []*batch // unsent batches; without files, also unconfirmed ones
	bytes             int
	last, sent, acked uint64
	waitingSince      time.Time // since when records have been waiting to be sent
	problem           error
	lost              span // records that the sink missed since the last one that it got
	ending            bool // the log is stopping, so confirm the sent records
}

type batch struct {
	lines       []Line
	bytes       int
	calls       []*call
	first, last uint64
	at          time.Time
}

func newOutput(l *Log, c Output) *output {
	o := &output{
		Output: c, l: l, wake: retry.NewSignal(), last: l.head.seq, sent: l.head.seq, acked: l.head.seq,
		waitingSince: time.Now(),
	}
	if l.files != nil {
		o.replay = &replayer{files: l.files}
	}
	if o.confirm, _ = c.Sink.(Confirmer); o.confirm == nil {
		return o
	}
	o.suspect = true
	if o.replay != nil && c.Mark != "" {
		seq, err := loadMark(l.files.dir, c.Mark, l.head.seq)
		if err != nil {
			l.cfg.Log.Warn(
				"cannot read or save which records an audit sink has received, so it may get duplicates",
				"sink", c.Name, "error", err)
		}
		o.sent, o.acked = seq, seq
	}
	return o
}

// enqueueBatch queues a batch and never blocks. If the queue is full, the calls that require this sink fail, and the
// sink later gets the records from the files.
func (o *output) enqueueBatch(b *batch) {
	b.at = time.Now()
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.sent == o.last {
		o.waitingSince = b.at
	}
	o.last = b.last
	if o.bytes+b.bytes > maxBacklog {
		if o.replay == nil {
			o.markMissed(b.first, b.last)
		}
		if o.Required {
			o.l.failMissed(b.calls, o.Name)
		}
		return
	}
	o.queue = append(o.queue, b)
	o.bytes += b.bytes
	o.wake.Notify()
}

// markMissed notes records that the sink does not get; o.mu is held.
func (o *output) markMissed(first, last uint64) {
	if o.lost.first == 0 {
		o.lost.first = first
	}
	o.lost.last = last
}

// failMissed fails the calls that a required output did not get.
func (l *Log) failMissed(calls []*call, name string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, c := range calls {
		if c.done == nil || c.ended {
			continue
		}
		l.settle(c, unrecorded("audit sink "+name+" is too far behind"))
		l.withdraw(c)
	}
}

// ready returns why decisions cannot wait for the output, and which setting to check.
func (o *output) ready(deadline time.Duration) error {
	err := o.trouble(deadline)
	if err != nil && o.Setting != "" {
		err = fmt.Errorf("%w (see %s in the member's configuration)", err, o.Setting)
	}
	return err
}

func (o *output) trouble(deadline time.Duration) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.problem != nil {
		return o.problem
	}
	if d := time.Since(o.waitingSince); o.sent < o.last && d > deadline {
		return fmt.Errorf("audit sink %s has not accepted a record for %v (%s waiting)",
			o.Name, d.Round(time.Second), prose.Count(o.last-o.sent, "record is", "records are"))
	}
	return nil
}

// run sends durable records until ctx ends.
func (o *output) run(ctx context.Context) {
	defer o.Sink.Close()
	send := task.Task{ // it needs no log, because markFailed logs and records each outage
		Name: "send audit records", Subject: o.Name, ReportedBy: "issuing",
		Backoff: retry.Backoff{Min: firstWait, Max: o.l.cfg.maxWait},
	}
	send.Run(ctx, func(ctx context.Context, healthy func()) error {
		for {
			err := o.step(ctx)
			if ctx.Err() != nil {
				return ctx.Err()
			}
			if err != nil {
				o.rewind()
				o.markFailed(err)
				return err
			}
			healthy()
		}
	})
}

// step sends the next batch, or waits for one.
func (o *output) step(ctx context.Context) error {
	if o.confirm != nil {
		select {
		case <-o.confirm.Lost():
			o.rewind()
		default:
		}
	}
	b, err := o.nextBatch()
	if err != nil {
		return err
	}
	if b == nil {
		o.mu.Lock()
		b = &batch{first: o.sent + 1, last: o.sent}
		well := o.problem == nil
		o.mu.Unlock()
		if well {
			return o.awaitWork(ctx)
		} // otherwise probe the sink, because no new record may come until it works again
	}
	if len(b.lines) > 0 || o.confirm != nil {
		if err := o.Sink.Write(ctx, b.lines); err != nil {
			return err
		}
		if o.unackedBytes == 0 {
			o.began = time.Now()
		}
		o.unackedBytes += b.bytes
	}
	if !o.suspect {
		o.markSent(b)
		if o.confirm == nil || o.unackedBytes < confirmBytes && time.Since(o.began) < confirmInterval {
			return nil
		}
	}
	if err := o.confirm.Confirm(ctx); err != nil {
		return err
	}
	if o.suspect {
		o.markSent(b)
	}
	return o.markAcked(ctx)
}

// awaitWork waits for records to send, and confirms the sent ones when that is due.
func (o *output) awaitWork(ctx context.Context) error {
	var lost <-chan struct{}
	var due <-chan time.Time
	if o.confirm != nil {
		lost = o.confirm.Lost()
		o.mu.Lock()
		unsure, ending := o.sent > o.acked, o.ending
		o.mu.Unlock()
		left := time.Until(o.began.Add(confirmInterval))
		if unsure && (ending || left <= 0) {
			if err := o.confirm.Confirm(ctx); err != nil {
				return err
			}
			return o.markAcked(ctx)
		}
		if unsure {
			t := time.NewTimer(left)
			defer t.Stop()
			due = t.C
		}
	}
	select {
	case <-ctx.Done():
	case <-o.wake:
	case <-due:
	case <-lost:
		o.rewind()
	}
	return nil
}

// markAcked notes that the sink has confirmed all sent records, and reopens it before a caller has to wait for that.
func (o *output) markAcked(ctx context.Context) error {
	o.mu.Lock()
	seq, ending := o.sent, o.ending
	o.mu.Unlock()
	if o.replay != nil && o.Mark != "" {
		if err := saveMark(o.l.files.dir, o.Mark, seq); err != nil {
			o.l.cfg.Log.Warn("cannot save which records an audit sink has received, so it may get duplicates",
				"sink", o.Name, "error", err)
		}
	}
	o.suspect, o.unackedBytes = false, 0
	o.mu.Lock()
	o.acked = seq
	o.trimQueue()
	o.mu.Unlock()
	if ending {
		return nil
	}
	return o.Sink.Write(ctx, nil)
}

// rewind rewinds the output, so that all unconfirmed records are sent again.
func (o *output) rewind() {
	if o.confirm == nil {
		return
	}
	o.confirm.Close()
	o.suspect, o.unackedBytes = true, 0
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.sent == o.last {
		o.waitingSince = time.Now()
	}
	o.sent = o.acked
}

// trimQueue drops the batches that need no resending or can be read from the files. The caller holds o.mu.
func (o *output) trimQueue() {
	upTo := o.sent
	if o.replay == nil {
		upTo = o.acked
	}
	n := o.indexAfter(upTo)
	for _, b := range o.queue[:n] {
		o.bytes -= b.bytes
	}
	if o.queue = slices.Delete(o.queue, 0, n); len(o.queue) == 0 {
		o.queue = nil // release the array
	}
}

// indexAfter returns the index of the first queued batch with records after seq. The caller holds o.mu.
func (o *output) indexAfter(seq uint64) int {
	return sort.Search(len(o.queue), func(i int) bool { return o.queue[i].last > seq })
}

// nextBatch returns the next batch to send, or nil if there is none.
func (o *output) nextBatch() (*batch, error) {
	o.mu.Lock()
	if o.sent >= o.last {
		o.mu.Unlock()
		return nil, nil
	}
	from, to := o.sent+1, o.last
	if i := o.indexAfter(o.sent); i < len(o.queue) {
		b := o.queue[i]
		if b.first <= from {
			o.mu.Unlock()
			return b, nil
		}
		to = b.first - 1
	}
	o.mu.Unlock()
	if o.replay == nil {
		return &batch{first: to + 1, last: to}, nil // these records are already noted as missed
	}
	b, err := o.replay.read(from, to)
	if err != nil {
		return nil, fmt.Errorf("cannot read the audit records that must be resent: %w", err)
	}
	if b.first > from {
		o.mu.Lock()
		o.markMissed(from, b.first-1)
		o.mu.Unlock()
	}
	return b, nil
}

// markSent confirms a batch to the calls that wait for it. It notes missed records before the sink counts as caught up,
// because a goroutine that waits for the latter may then stop the log.
func (o *output) markSent(b *batch) {
	o.mu.Lock()
	var calls []*call
	for i := o.indexAfter(o.sent); i < len(o.queue) && o.queue[i].last <= b.last; i++ {
		calls = append(calls, o.queue[i].calls...)
		o.queue[i].calls = nil
	}
	if o.sent = max(o.sent, b.last); o.confirm == nil {
		o.acked = o.sent
	}
	was, lost := o.problem, o.lost
	if o.sent < o.last {
		lost = span{} // reported once the sink has caught up
	} else {
		o.lost = span{}
	}
	again := was != nil || lost.first > 0
	if again {
		o.noteRecovery(was, lost)
	}
	if i := o.indexAfter(o.sent); i < len(o.queue) && o.queue[i].first <= o.sent+1 {
		o.waitingSince = o.queue[i].at
	}
	o.trimQueue()
	o.problem = nil
	o.mu.Unlock()
	if again {
		o.l.cfg.Log.Info("an audit sink accepts records again",
			"sink", o.Name, "missed_from", lost.first, "missed_to", lost.last)
	}
	if o.Required {
		o.l.mu.Lock()
		for _, c := range calls {
			o.l.countConfirmation(c)
		}
		o.l.mu.Unlock()
	}
}

// noteRecovery records that the sink works again. The caller holds o.mu, which is locked before Log.mu.
func (o *output) noteRecovery(was error, lost span) {
	e := Event{Action: LogRecovered, Outcome: OK, Who: Who{Kind: "self"}, Details: Details{{"sink", o.Name}}}
	if was != nil {
		e.Reason = was.Error()
	}
	if lost.first > 0 {
		e.Details = append(e.Details, Detail{"missed_from", strconv.FormatUint(lost.first, 10)},
			Detail{"missed_to", strconv.FormatUint(lost.last, 10)})
	}
	o.l.Note(o.Name, e)
}

// markFailed notes why a batch could not be handed over, once.
func (o *output) markFailed(err error) {
	err = fmt.Errorf("cannot send audit records to %s: %w", o.Name, err)
	o.mu.Lock()
	first := o.problem == nil
	o.problem = err
	o.mu.Unlock()
	if !first {
		return
	}
	o.l.cfg.Log.Error("an audit sink does not accept records", "sink", o.Name, "required", o.Required, "error", err)
	o.l.Note(o.Name, Event{
		Action: LogFailed, Outcome: Failed, Who: Who{Kind: "self"}, Reason: err.Error(),
		Details: Details{{"sink", o.Name}, {"required", strconv.FormatBool(o.Required)}},
	})
}

// drain waits until the sink has everything, it fails, or ctx ends.
func (o *output) drain(ctx context.Context) {
	o.mu.Lock()
	o.ending = true
	o.mu.Unlock()
	o.wake.Notify()
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for {
		o.mu.Lock()
		idle := o.acked == o.last || o.problem != nil
		o.mu.Unlock()
		if idle {
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// Stream is a Sink that writes lines to w, such as standard output. If w hangs, only this sink is blocked.
func Stream(w io.Writer) Sink { return stream{w} }

type stream struct{ w io.Writer }

// Write writes all lines in one call, so that they do not interleave with other writers' lines.
func (s stream) Write(_ context.Context, lines []Line) error {
	var b []byte
	for _, l := range lines {
		b = append(append(b, l.Text...), '\n')
	}
	_, err := s.w.Write(b)
	return err
}

// Close leaves w open, because the caller owns it.
func (stream) Close() error { return nil }
