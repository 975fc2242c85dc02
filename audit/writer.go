package audit

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"
)

// This file contains the writer goroutine.

// write is the writer's main loop.
func (l *Log) write(ctx context.Context) {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	l.begin()
	for {
		l.drain()
		select {
		case <-ctx.Done():
			l.finish()
			return
		case <-l.wake:
		case <-tick.C:
			l.maintain()
		case x := <-l.chosen:
			if l.stuck() {
				l.chosen, l.swept = nil, time.Time{} // choose again after the repair
			} else {
				l.applyRetention(x)
			}
		}
	}
}

// begin allocates the reserve and records the start.
func (l *Log) begin() {
	l.swept = time.Now() // the first checkpoint is due as soon as a signing key is available
	if l.files != nil {
		if err := l.files.allocateReserve(); err != nil && (!isFull(err) || !l.makeRoom()) {
			l.markBroken(err, nil)
			l.tryRepair()
			return
		}
	}
	if l.recordOwn(l.opened()) {
		l.begun = true
		l.markRepaired()
	}
}

func (l *Log) opened() Event {
	e := Event{Action: LogOpened, Outcome: OK, Who: Who{Kind: "self"}}
	if f := l.found; f.cut > 0 {
		e.Reason = "the last run ended in the middle of a record, which was cut"
		e.Details = Details{
			{"cut_bytes", strconv.FormatInt(f.cut, 10)}, {"cut_sha256", f.cutHash}, {"cut_file", f.cutFile},
		}
	}
	if d := l.found.damage; d != "" {
		e.Outcome = Failed
		e.Reason = "a file is damaged, and was left as it is: countersign audit verify tells what is wrong with it"
		e.Details = append(e.Details, Detail{"damaged", d})
	}
	return e
}

// A sync costs the same for one record as for many, so a group waits for the expected callers: those of the previous
// group and those that arrived during its sync. If they do not return at once, gatherTime is lost one time. While they
// keep arriving, as on a busy machine, the group waits up to gatherRounds times as long. A single caller does not wait,
// and neither does a group of gatherBytes.
const (
	gatherTime   = 500 * time.Microsecond // an idle process's timers are up to a millisecond late
	gatherRounds = 4
	gatherBytes  = 32 << 10
)

// gather waits for the expected callers, and reports whether it timed out.
func (l *Log) gather() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.queue) == 0 || l.expected < 2 || l.gathered() {
		return false
	}
	for round, before := 0, 0; round < gatherRounds && len(l.queue) > before; round++ {
		before, l.gathering = len(l.queue), true
		l.mu.Unlock()
		l.timer.Reset(gatherTime)
		select {
		case <-l.complete:
			l.timer.Stop()
			l.mu.Lock()
			return false
		case <-l.timer.C:
		}
		l.mu.Lock()
		if !l.gathering {
			<-l.complete // the group became complete just now
			return false
		}
		l.gathering = false
	}
	return true
}

// gathered reports whether a group need not wait any longer; l.mu is held.
func (l *Log) gathered() bool { return len(l.queue) >= l.expected || l.bytes >= gatherBytes }

// drain writes the queued calls, one group at a time.
func (l *Log) drain() {
	for {
		vain := l.gather()
		calls, withdrawn := l.takeGroup()
		if len(withdrawn) > 0 {
			c := &call{own: true}
			for _, s := range withdrawn {
				c.add(l, &Event{
					Action: LogWithdrawn, Outcome: Failed, Who: Who{Kind: "self"},
					Reason: "whoever asked for these records had given up waiting: what they announce was not done",
					Details: Details{
						{"first", strconv.FormatUint(s.first, 10)}, {"last", strconv.FormatUint(s.last, 10)},
					},
				}, nil)
			}
			calls = append([]*call{c}, calls...)
		}
		if len(calls) == 0 {
			return
		}
		ok := l.commit(calls)
		l.mu.Lock()
		if l.expected = len(calls); !vain {
			l.expected += len(l.queue)
		}
		if !ok {
			l.withdrawn = append(withdrawn, l.withdrawn...)
		}
		l.mu.Unlock()
		if !ok {
			return
		}
	}
}

// takeGroup removes a group from the queue. While the log is broken, it returns only the records that may be written on
// a full disk.
func (l *Log) takeGroup() ([]*call, []span) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.problem != nil {
		l.queue = slices.DeleteFunc(l.queue, func(c *call) bool {
			if c.done == nil || l.full && !c.decides() {
				return false
			}
			l.bytes -= len(c.buf)
			l.settle(c, unrecorded(l.problem))
			return true
		})
		if !l.full {
			return nil, nil
		}
	}
	n := 0
	for size := 0; n < len(l.queue) && (n == 0 || size+len(l.queue[n].buf) <= maxGroup); n++ {
		size += len(l.queue[n].buf)
	}
	n = orderedCalls(l.queue[:n])
	if len(l.withdrawn) > 0 && !timesOf(l.queue[:n]...).mayFollow(l.cfg.Now()) {
		n = 0 // the withdrawal would be in front of much older records, as after the disk has hung
	}
	calls := slices.Clone(l.queue[:n])
	l.queue = slices.Delete(l.queue, 0, n)
	for _, c := range calls {
		l.bytes -= len(c.buf)
	}
	spans := l.withdrawn
	l.withdrawn = nil
	return calls, spans
}

// recordOwn records an event of the log itself, and reports whether the record is durable in the files.
func (l *Log) recordOwn(e Event) bool { return l.commit([]*call{l.ownCall(e)}) }

func (l *Log) ownCall(e Event) *call {
	c := &call{own: true}
	c.add(l, &e, nil)
	return c
}

// commit writes a group and reports whether it is durable in the files. On failure the callers get the error, and the
// chain is unchanged. On a full disk commit first deletes old files and retries, without the callers noticing.
func (l *Log) commit(calls []*call) bool {
	err := l.writeGroup(calls)
	if isFull(err) && l.files != nil && l.makeRoom() {
		err = l.writeGroup(calls)
	}
	if err != nil {
		l.markBroken(err, calls)
		l.tryRepair()
		return false
	}
	return true
}

// writeGroup writes a group. A checkpoint that is due is put in front of it, so that the checkpoint needs no separate
// sync.
func (l *Log) writeGroup(calls []*call) error {
	size := 0
	if l.unsigned >= l.cfg.CheckpointRecords {
		size = MaxLine
	}
	for _, c := range calls {
		size += len(c.buf) + len(c.meta)*maxPrefix
	}
	l.rotate(int64(size))
	var signed *call
	if l.unsigned >= l.cfg.CheckpointRecords {
		c := l.newCheckpoint()
		// If the clock has just jumped ahead, the checkpoint goes in front of the next group instead.
		if all := append([]*call{c}, calls...); c != nil && orderedCalls(all) == len(all) {
			signed, calls = c, all
		}
	}
	before := l.head.seq
	if err := l.writeRecords(calls); err != nil {
		return err
	}
	if signed != nil {
		l.unsigned = l.head.seq - before - 1
	}
	return nil
}

// maxPrefix is the most bytes that writeRecords adds to a record, including the newline.
const maxPrefix = 128

// maxKept bounds the buffer that the writer keeps between groups, in bytes.
const maxKept = 128 << 10

// writeRecords chains the records, makes them durable in the files and passes them on.
func (l *Log) writeRecords(calls []*call) error {
	size, n := 0, 0
	for _, c := range calls {
		size, n = size+len(c.buf)+len(c.meta)*maxPrefix, n+len(c.meta)
	}
	h := l.head
	var buf []byte
	var lines []Line
	if len(l.outputs) > 0 { // the outputs retain buf and lines
		buf, lines = make([]byte, 0, size), make([]Line, 0, n)
	} else {
		buf = slices.Grow(l.text[:0], size)
	}
	for _, c := range calls {
		from := 0
		for _, m := range c.meta {
			start := len(buf)
			h.seq++
			buf = appendPrefix(buf, h.seq, &h.hash)
			buf = append(buf, c.buf[from:m.end]...)
			from = m.end
			h.hash = sha256.Sum256(buf[start:])
			if lines != nil {
				lines = append(lines, Line{Time: m.time, Action: m.action, Outcome: m.outcome, Text: buf[start:]})
			}
			buf = append(buf, '\n')
		}
	}
	if l.files != nil {
		if err := l.append(buf, timesOf(calls...)); err != nil {
			return err
		}
	}
	if l.text = nil; lines == nil && cap(buf) <= maxKept {
		l.text = buf
	}
	first := l.head.seq + 1
	l.head, l.unsigned = h, l.unsigned+uint64(n)
	l.confirm(calls, first)
	for _, o := range l.outputs {
		o.enqueueBatch(&batch{lines: lines, bytes: len(buf), calls: calls, first: first, last: h.seq})
	}
	return nil
}

func (l *Log) append(buf []byte, times *timeRange) error {
	start := time.Now()
	l.setWriting(start)
	defer l.setWriting(time.Time{})
	err := l.leaveDisplacedFile()
	if err == nil {
		l.leaveLaterFile(times)
		err = l.files.append(buf)
	}
	if err == nil {
		l.files.times.add(times.newest)
	}
	if l.cfg.Synced != nil {
		l.cfg.Synced(time.Since(start))
	}
	return err
}

// setWriting tells Ready since when the writer waits for the disk; zero: it does not.
func (l *Log) setWriting(since time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.writingSince = since
}

// confirm releases the callers that waited only for the files, and wakes the queries that follow the log.
func (l *Log) confirm(calls []*call, first uint64) {
	now := l.cfg.Now()
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, c := range calls {
		c.first = first
		first += uint64(len(c.meta))
		for _, m := range c.meta {
			l.counts[Count{m.action, m.outcome}] += m.metricCount()
			l.activity.add(now, m.action, m.outcome, m.count)
		}
		c.need = 1
		for _, o := range l.outputs {
			if o.Required {
				c.need++
			}
		}
		if c.abandoned {
			l.withdraw(c)
		}
		l.countConfirmation(c)
	}
	l.synced = l.head
	l.durable.Notify()
}

// markBroken stores why nothing can be recorded, and fails the waiting calls. Notes stay queued.
func (l *Log) markBroken(err error, calls []*call) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.full = l.full || isFull(err); l.full {
		err = errors.New("the disk that holds " + l.cfg.Dir + " is full. Free some space, and the audit log resumes " +
			"automatically")
	}
	if !l.problemLogged {
		l.problemLogged = true
		l.cfg.Log.Error("cannot write the audit log, so this member rejects every request that must be audited; "+
			"check its disk", "error", err)
	}
	l.problem = err
	l.failures++
	var notes []*call
	for _, c := range calls {
		if c.done == nil && !c.own {
			notes = append(notes, c)
			l.bytes += len(c.buf)
		}
		l.settle(c, unrecorded(err))
	}
	l.queue = append(notes, l.queue...)
}

// markRepaired clears the problem that markBroken stored.
func (l *Log) markRepaired() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.problemLogged {
		l.cfg.Log.Info("the audit log can be written again")
	}
	l.problem, l.full, l.problemLogged = nil, false, false
	l.fullRecorded = false
	l.wake.Notify()
}

// tryRepair tries to make a broken log writable again. It is called right after a failure, and then every second.
func (l *Log) tryRepair() {
	l.mu.Lock()
	problem, full := l.problem, l.full
	l.mu.Unlock()
	if problem == nil || l.files == nil {
		return
	}
	if err := l.reopen(); err != nil {
		return
	}
	if full {
		if !l.fullRecorded {
			// The reserve, if there is one, has room for this record and for refusals.
			l.files.spendReserve(l.head.seq + 1)
			l.fullRecorded = l.writeRecords([]*call{l.ownCall(Event{
				Action: LogFull, Outcome: Failed, Who: Who{Kind: "self"},
				Reason: "the disk is full: decisions are refused until there is room; " +
					"refusals are recorded while the reserve lasts",
				Details: Details{{"reserve_bytes", strconv.FormatInt(l.cfg.Reserve, 10)}},
			})}) == nil
		}
		if !l.makeRoom() {
			return
		}
	}
	e := l.opened() // if nothing of this run could be recorded so far
	if l.begun {
		e = Event{
			Action: LogRecovered, Outcome: OK, Who: Who{Kind: "self"}, Reason: problem.Error(),
			Details: Details{{"sink", "file"}},
		}
	}
	c := l.ownCall(e)
	if err := l.writeRecords([]*call{c}); err != nil {
		l.markBroken(err, nil)
		return
	}
	l.begun = true
	l.markRepaired()
}

// makeRoom deletes old files until the disk has room in addition to the reserve, and reports whether it succeeded.
func (l *Log) makeRoom() bool {
	if l.reopen() != nil {
		return false
	}
	l.files.spendReserve(l.head.seq + 1)
	l.awaitDeletion()
	l.applyRetention(l.chooseExpired())
	l.awaitDeletion()
	return l.reopen() == nil && l.files.allocateReserve() == nil
}

// rotate begins a new file if the group does not fit into this one.
func (l *Log) rotate(group int64) {
	if l.files == nil {
		return
	}
	if _, size := l.files.end(); size == 0 || size+group <= l.cfg.MaxSize {
		return
	}
	if l.unsigned > 0 {
		l.checkpoint()
	}
	l.setWriting(time.Now())
	defer l.setWriting(time.Time{})
	if err := l.files.rotate(l.head.seq + 1); err != nil {
		l.cfg.Log.Warn("cannot start a new audit file; still writing to the old one", "error", err)
		return
	}
	l.swept = time.Time{} // run retention at the next tick
}

// checkpoint signs the records so far. It does not rotate the file, because the signature covers its position in the
// chain.
func (l *Log) checkpoint() {
	c := l.newCheckpoint()
	if c == nil {
		return
	}
	if err := l.writeRecords([]*call{c}); err != nil {
		l.markBroken(err, nil)
		l.tryRepair()
		return
	}
	l.unsigned = 0
}

// keyWait is how long after the start a checkpoint may fail without a warning. The log opens before the member has its
// certificate.
const keyWait = 30 * time.Second

// newCheckpoint returns a checkpoint over the records so far, or nil if no signing key is available.
func (l *Log) newCheckpoint() *call {
	l.checked = time.Now()
	if l.cfg.Sign == nil {
		l.unsigned = 0
		return nil
	}
	sig, chain, err := l.cfg.Sign(SignedBytes(l.cfg.Member, l.head.seq+1, hex.EncodeToString(l.head.hash[:])))
	size := len(sig)
	for _, der := range chain {
		size += len(der)
	}
	if err == nil && (len(sig) == 0 || len(chain) == 0 || size > MaxLine/2) {
		err = errors.New("the audit log cannot be signed, because this member's signature or certificate chain is " +
			"missing or too large. Check whether the CA's certificate chain is unusually long")
	}
	now := l.cfg.Now()
	if err == nil {
		err = checkValidAt(chain, now)
	}
	if err != nil {
		if !l.unsignable && time.Now().After(l.quietUntil) {
			l.cfg.Log.Warn("cannot sign a checkpoint of the audit log; retrying", "error", err)
			l.unsignable = true
		}
		l.checked = l.checked.Add(5*time.Second - l.cfg.CheckpointEvery) // retry in 5 s
		l.unsigned = min(l.unsigned, l.cfg.CheckpointRecords-1)          // at the next tick that is due
		return nil
	}
	l.unsignable = false
	c := &call{own: true}
	c.add(l, &Event{Action: LogCheckpoint, Outcome: OK, Who: Who{Kind: "self"}, Time: now},
		&Checkpoint{Signature: sig, Chain: chain})
	return c
}

// checkValidAt fails if the signer's certificate or its issuer is not valid at a checkpoint's time, as after the clock
// was set back. Such a checkpoint could never be told from a forged one.
func checkValidAt(chain [][]byte, now time.Time) error {
	for _, der := range chain[:min(len(chain), 2)] {
		c, err := x509.ParseCertificate(der)
		if err != nil {
			return fmt.Errorf("reading the signer's certificate: %w", err)
		}
		if now.Before(c.NotBefore) || now.After(c.NotAfter) {
			return fmt.Errorf("the certificate that signs the audit log is only valid from %s to %s. Check this "+
				"machine's clock",
				c.NotBefore.Format(time.RFC3339), c.NotAfter.Format(time.RFC3339))
		}
	}
	return nil
}

// maintain does the periodic work, once a second.
func (l *Log) maintain() {
	l.tryRepair()
	l.summarise(false)
	now := time.Now()
	if due := l.unsigned >= l.cfg.CheckpointRecords ||
		l.unsigned > 0 && now.Sub(l.checked) >= l.cfg.CheckpointEvery; due && !l.stuck() {
		l.checkpoint()
	}
	idle := l.files != nil && l.chosen == nil && len(l.deleting) == 0
	if idle && now.Sub(l.swept) >= l.retentionInterval() && !l.stuck() {
		l.swept = now
		l.beginRetention()
	}
}

func (l *Log) stuck() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.problem != nil
}

// finish records the shutdown and signs it.
func (l *Log) finish() {
	l.quietUntil = time.Time{} // no later attempt could report the failure
	l.summarise(true)
	l.drain()
	if !l.stuck() && l.recordOwn(Event{Action: LogClosed, Outcome: OK, Who: Who{Kind: "self"}}) {
		l.checkpoint()
	}
	l.refuseAll(errors.New("the member has stopped"))
	l.awaitDeletion() // before the folder is unlocked
}
