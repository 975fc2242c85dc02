// Package audit records a member's decisions: the caller, the request, the outcome and the rule that applied. A
// decision takes effect only once its record is durable: Record is called before a key signs, and fails when the record
// cannot be written.
//
// Records are lines of JSON, each with the hash of the one before, so that none can be changed, left out or moved
// without the next one showing it. Checkpoints sign the chain with the member's own SVID; records after the last
// checkpoint are only as trustworthy as the disk. Verifier checks all of that with nothing but the lines and the trust
// bundle.
//
// One goroutine writes the records of all waiting callers as a group, with one sync. The files are written first. Each
// other output then receives the durable records on its own goroutine, so a hung output blocks only the callers that
// require it. Another goroutine may compress full files. docs/reference/audit-log.md describes the format.
package audit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// Config configures a Log. Zero values stand for the defaults, where one is named.
type Config struct {
	Member string // name of this member, in every record

	// Dir is the folder of the files, 0700, made if absent; empty: none.
	Dir       string
	MaxSize   int64         // bytes of one file; default 64 MiB
	Keep      time.Duration // how long a full file is kept; default 90 days
	KeepBytes int64         // limit of all files together, if the disk has room; 0: 80 % of the space available to them
	Reserve   int64         // bytes reserved for recording events while the disk is full; default 8 MiB
	Compress  bool          // compress and index full files; both forms are always read

	Outputs []Output
	// Deadline is how long a decision waits for its record; default 2 s.
	Deadline time.Duration

	// Sign signs a checkpoint (SHA-256 of what it is given) with the key of the first certificate of chain (DER). nil:
	// there are no checkpoints. After an error the log tries again later.
	Sign func([]byte) (sig []byte, chain [][]byte, err error)
	// records between checkpoints; one follows with the next group or within a second; default 1000
	CheckpointRecords uint64
	CheckpointEvery   time.Duration // time between checkpoints if there are new records; default 1 minute

	Now func() time.Time // of records; default time.Now
	// Doubt reports whether Now may be wrong, in which case no file is deleted for its age. Default: never.
	Doubt func() bool
	Log   *slog.Logger // default: none
	// Synced is told how long each write to the files took, with its sync. It must not wait. It may be nil.
	Synced func(time.Duration)

	open     func(path string, flag int) (disk, error)      // tests make disks that fail
	space    func(dir string) (size, free int64, err error) // of the file system; default fileSystem
	remove   func(path string) error                        // default os.Remove
	stopTime time.Duration                                  // default stopTime
	maxWait  time.Duration                                  // default maxWait
}

const (
	maxQueue = 4096    // calls that wait for the writer
	maxBytes = 8 << 20 // of their records
	maxGroup = 1 << 20 // bytes that are written and synced at once
	stopTime = 5 * time.Second
	// usualBody is room for the record of a pod's SVID, in bytes.
	usualBody = 896
	// diskShare is the default size limit of the files, in percent of their current size plus the free space. The
	// oldest files are deleted before the disk is full, because a full disk stops all decisions.
	diskShare = 80
)

// Log records events. It is safe for concurrent use.
type Log struct {
	cfg     Config
	files   *files // nil: there are none
	outputs []*output
	wake    retry.Signal // wakes the writer
	flood   flood

	activitySince time.Time // see ActivitySince

	retiredUpTo atomic.Uint64 // the last record that retention has chosen to delete; 0: none, or not known yet

	mu            sync.Mutex
	queue         []*call
	bytes         int
	withdrawn     []span
	problem       error           // why nothing can be recorded, or nil
	full          bool            // the problem is a full disk; refusals are still recorded
	problemLogged bool            // the problem was written to the process's log
	writingSince  time.Time       // start of the write in progress; zero: none
	durable       retry.Broadcast // notified when more records are durable
	synced        head            // the newest of them
	counts        map[Count]uint64
	activity      activity
	failures      uint64
	expected      int  // callers that are expected to record again shortly
	gathering     bool // the writer is waiting for them, until a signal on complete

	// Owned by the goroutine that compresses. It has the error of each file whose two forms differed at the start.
	differing map[string]error

	// Owned by the writer goroutine.
	found        recovery
	head         head
	unsigned     uint64    // records since the last checkpoint
	quietUntil   time.Time // see keyWait
	checked      time.Time
	swept        time.Time
	removed      []string      // files that retention removed while there was no room to record it
	removedUpTo  uint64        // the last record in them
	chosen       chan expiry   // while retention is choosing files
	deleting     chan struct{} // has an element while files are being deleted
	unsignable   bool
	begun        bool   // LogOpened is recorded
	fullRecorded bool   // LogFull is recorded
	text         []byte // the last group's buffer, kept for reuse
	timer        *time.Timer
	complete     chan struct{}
}

// span is a range of record numbers.
type span struct{ first, last uint64 }

// call is one call of Record, or a note that nobody waits for. Log.mu guards all fields except the records.
type call struct {
	buf       []byte // the records' bodies, one after another
	meta      []meta
	one       [1]meta       // backs meta in the common case of one record
	done      chan struct{} // closed once it is settled; nil: nobody waits
	err       error
	ended     bool
	abandoned bool   // the caller gave up
	first     uint64 // number of the first record, once it is durable in the files
	need      int    // outputs that must still confirm
	own       bool   // the log's own record: it is dropped if it cannot be written
}

type meta struct {
	end     int // in buf
	time    time.Time
	action  Action
	outcome Outcome
	count   uint64 // how many events the record stands for; 0: it continues the previous record
}

// metricCount is what the record adds to Stats. A workload chooses the count of its traffic, and must not drive the
// member's metrics.
func (m meta) metricCount() uint64 {
	if m.action == Connect {
		return min(m.count, 1)
	}
	return m.count
}

// New checks the configuration, opens the files and finds where the chain ends. Nothing is recorded before Run.
func New(c Config) (*Log, error) {
	c.MaxSize = cmp.Or(c.MaxSize, 64<<20)
	c.Keep = cmp.Or(c.Keep, 90*24*time.Hour)
	c.Reserve = cmp.Or(c.Reserve, 8<<20)
	c.Deadline = cmp.Or(c.Deadline, 2*time.Second)
	c.stopTime = cmp.Or(c.stopTime, stopTime)
	c.maxWait = cmp.Or(c.maxWait, maxWait)
	c.CheckpointRecords = cmp.Or(c.CheckpointRecords, 1000)
	c.CheckpointEvery = cmp.Or(c.CheckpointEvery, time.Minute)
	if c.space == nil {
		c.space = fileSystem
	}
	if c.remove == nil {
		c.remove = os.Remove
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	if c.Doubt == nil {
		c.Doubt = func() bool { return false }
	}
	c.Log = cmp.Or(c.Log, slog.New(slog.DiscardHandler))
	required := c.Dir != ""
	for _, o := range c.Outputs {
		required = required || o.Required
		if o.Sink == nil || o.Name == "" {
			return nil, fmt.Errorf("opening the audit log: %w: an audit output was set up without a name or a "+
				"destination. This is a bug in Countersign",
				identity.ErrInvalid)
		}
	}
	switch {
	case c.Member == "":
		return nil, fmt.Errorf("opening the audit log: %w: the member has no name", identity.ErrInvalid)
	case !required:
		return nil, fmt.Errorf(
			"opening the audit log: %w: audit files are turned off, so at least one other output must be marked as "+
				"required",
			identity.ErrInvalid)
	case c.MaxSize < MaxLine || c.KeepBytes < 0 || c.Reserve < MaxLine || c.Keep < 0 || c.Deadline < 0:
		return nil, fmt.Errorf(
			"opening the audit log: %w: a size or duration is too small. max_size and reserve must be at least %d "+
				"bytes, and no value may be negative",
			identity.ErrInvalid, MaxLine)
	}
	l := &Log{
		cfg: c, wake: retry.NewSignal(), complete: make(chan struct{}, 1), timer: time.NewTimer(time.Hour),
		deleting: make(chan struct{}, 1), counts: map[Count]uint64{}, problem: errNotOpened,
		quietUntil: time.Now().Add(keyWait),
	}
	l.flood.init()
	if c.Dir != "" {
		var err error
		if l.files, l.found, err = openFiles(&c); err != nil {
			return nil, fmt.Errorf("opening the audit log: %w", err)
		}
		l.head = l.found.head
		if _, _, err := c.space(c.Dir); err != nil {
			l.files.close()
			return nil, fmt.Errorf("cannot read the size of the audit log's file system: %w", err)
		}
	}
	if isNew := c.Dir != "" && l.head.seq == 0; !isNew {
		l.activitySince = c.Now()
	}
	for _, o := range c.Outputs {
		l.outputs = append(l.outputs, newOutput(l, o))
	}
	return l, nil
}

// Record returns once the events are durable in the files and handed to every other output that is required. Any error
// means that the caller must not perform the recorded action; it wraps identity.ErrUnavailable. Events that turn out to
// be in the log all the same are withdrawn by a later record.
func (l *Log) Record(ctx context.Context, events ...Event) error {
	if len(events) == 0 {
		return nil
	}
	c := l.newCall(events)
	c.done = make(chan struct{})
	if err := l.enqueue(c); err != nil {
		return err
	}
	t := time.NewTimer(l.cfg.Deadline)
	defer t.Stop()
	select {
	case <-c.done:
		return c.err
	case <-t.C:
		return l.abandon(c, fmt.Sprintf("the write timed out after %v", l.cfg.Deadline))
	case <-ctx.Done():
		return l.abandon(c, "the caller stopped waiting")
	}
}

// errNotOpened is the problem until Run has recorded the start. Calls wait for that as for any write.
var errNotOpened = errors.New("the audit log is not open yet")

func unrecorded(why any) error {
	return fmt.Errorf("%w: the request was rejected because this member cannot write it to the audit log: %v",
		identity.RefusedUnrecorded, why)
}

func (l *Log) newCall(events []Event) *call {
	c := &call{buf: make([]byte, 0, usualBody*len(events))}
	if c.meta = c.one[:0]; len(events) > 1 {
		c.meta = make([]meta, 0, len(events))
	}
	var r redactor
	now := l.cfg.Now() // only once, because the records of a call go into one file even if the clock is set meanwhile
	for i := range events {
		if events[i].Time.IsZero() {
			events[i].Time = now
		}
		c.addWith(l, &events[i], nil, &r)
	}
	return c
}

func (c *call) add(l *Log, e *Event, cp *Checkpoint) { c.addWith(l, e, cp, new(redactor)) }

func (c *call) addWith(l *Log, e *Event, cp *Checkpoint, r *redactor) {
	if e.Time.IsZero() {
		e.Time = l.cfg.Now()
	}
	clean := r.redacted(*e) // before a long field is divided
	if uid := clean.Who.LoginUID; uid != "" {
		clean.Details = append(slices.Clip(clean.Details), Detail{LoginUIDKey, uid})
	}
	if e = &clean; e.fitsOneRecord() {
		c.put(l, e, cp, max(1, e.Count))
		return
	}
	for i, part := range e.parts() {
		count := uint64(0)
		if i == 0 {
			count = max(1, e.Count)
		}
		c.put(l, &part, nil, count)
	}
}

func (c *call) put(l *Log, e *Event, cp *Checkpoint, count uint64) {
	c.buf = appendBody(c.buf, l.cfg.Member, e, cp)
	c.meta = append(c.meta, meta{end: len(c.buf), time: e.Time, action: e.Action, outcome: e.Outcome, count: count})
}

// decides reports whether the call records a decision, which is any outcome except a refusal or a failure.
func (c *call) decides() bool {
	return slices.ContainsFunc(c.meta, func(m meta) bool { return m.outcome != Refused && m.outcome != Failed })
}

func (l *Log) enqueue(c *call) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.problem != nil && !errors.Is(l.problem, errNotOpened) && c.done != nil && (!l.full || c.decides()) {
		return unrecorded(l.problem)
	}
	most, bytes := maxQueue, maxBytes
	if c.done == nil {
		most, bytes = maxQueue/2, maxBytes/2 // notes leave room for callers that wait
	}
	if len(l.queue) >= most || l.bytes+len(c.buf) > bytes {
		return unrecorded("too many records are waiting to be written")
	}
	l.queue = append(l.queue, c)
	l.bytes += len(c.buf)
	switch {
	case !l.gathering:
		l.wake.Notify()
	case l.gathered():
		l.gathering = false
		l.complete <- struct{}{}
	}
	return nil
}

// abandon stops waiting for a call, unless the call has just been settled.
func (l *Log) abandon(c *call, why string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if c.ended {
		return c.err
	}
	c.ended, c.abandoned = true, true
	if i := slices.Index(l.queue, c); i >= 0 {
		l.queue = slices.Delete(l.queue, i, i+1)
		l.bytes -= len(c.buf)
	} else if c.first > 0 {
		l.withdraw(c)
	} // else it is being written: settle withdraws it
	return unrecorded(why)
}

// withdraw makes the next group record that a call's actions were not performed. The caller holds l.mu.
func (l *Log) withdraw(c *call) {
	l.withdrawn = append(l.withdrawn, span{c.first, c.first + uint64(len(c.meta)) - 1})
	l.wake.Notify()
}

// settle ends a call; l.mu is held.
func (l *Log) settle(c *call, err error) {
	if c.ended {
		return
	}
	c.ended, c.err = true, err
	if c.done != nil {
		close(c.done)
	}
}

// countConfirmation notes that one more output has received a call's records. The caller holds l.mu.
func (l *Log) countConfirmation(c *call) {
	if c.need--; c.need == 0 {
		l.settle(c, nil)
	}
}

// Ready says why no decision can be recorded now; nil if one can.
func (l *Log) Ready() error {
	l.mu.Lock()
	problem, busy := l.problem, l.writingSince
	l.mu.Unlock()
	if problem == nil && !busy.IsZero() {
		if d := time.Since(busy); d > l.cfg.Deadline {
			problem = fmt.Errorf("a write to %s has been blocked for %v", l.cfg.Dir, d.Round(time.Second))
		}
	}
	for _, o := range l.outputs {
		if problem == nil && o.Required {
			problem = o.ready(l.cfg.Deadline)
		}
	}
	if problem != nil {
		return fmt.Errorf("%w: this member cannot write to its audit log: %v",
			identity.RefusedUnrecorded, problem)
	}
	return nil
}

// Degraded describes the optional sinks that do not accept records.
func (l *Log) Degraded() []string {
	var out []string
	for _, o := range l.outputs {
		if err := o.ready(l.cfg.Deadline); err != nil && !o.Required {
			out = append(out, "audit: "+err.Error())
		}
	}
	return out
}

// Run writes records until ctx ends. It then flushes the queue and closes the files and the outputs. It abandons writes
// that hang.
func (l *Log) Run(ctx context.Context) error {
	outputs, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	var wg sync.WaitGroup
	for _, o := range l.outputs {
		wg.Go(func() { o.run(outputs) })
	}
	wrote := make(chan struct{})
	go func() {
		l.write(ctx)
		close(wrote)
	}()
	compressed := make(chan struct{})
	go func() {
		if l.files != nil {
			l.compress(ctx)
		}
		close(compressed)
	}()
	<-ctx.Done()
	end, cancel := context.WithTimeout(context.WithoutCancel(ctx), l.cfg.stopTime)
	defer cancel()
	select {
	case <-wrote:
	case <-end.Done():
		l.refuseAll(errors.New("the member has stopped"))
		return fmt.Errorf("%w: cannot close the audit log, because a write to %s is blocked",
			identity.ErrUnavailable, l.cfg.Dir)
	}
	for _, o := range l.outputs {
		o.drain(end)
	}
	stop()
	idle := make(chan struct{})
	go func() {
		wg.Wait()
		close(idle)
	}()
	select {
	case <-idle:
	case <-time.After(time.Second):
	}
	select {
	case <-compressed:
	case <-end.Done():
	}
	if l.files != nil {
		return l.files.close()
	}
	return nil
}

// refuseAll fails all queued and future calls.
func (l *Log) refuseAll(why error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.problem, l.full = why, false
	for _, c := range l.queue {
		l.settle(c, unrecorded(why))
	}
	l.queue, l.bytes = nil, 0
}

func isFull(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}
