package relay

import (
	"context"
	"crypto/rand"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

const (
	// The denials of a minute that get a record of their own at once: of one source, and of all sources of a
	// destination. Further ones are added up like allowed traffic.
	pairDenials = 20
	allDenials  = 200
	// The records of sums that one destination may cause, a second and at once. What waits behind them is folded.
	sumRate  = 5
	sumBurst = 2000
	// Plaintext flows have their own room and budgets, because anybody can cause them: half as many bytes, pairDenials
	// for all peers together, and these records of one destination and of all.
	peerRate, peerBurst         = 2, 500
	allPeersRate, allPeersBurst = 15, 3000
	// The sums of all destinations share tallyBytes equally, within these bounds for each.
	tallyBytes    = 32 << 20
	minTallyBytes = 32 << 10
	maxTallyBytes = 1 << 20
	// reportBytes ends a report. With its proofs it must fit the 64 KiB that a pod without an agent may send.
	reportBytes = 24 << 10
	// maxReporters is how many proxy processes of a destination are remembered.
	maxReporters = 256
	// restPerCount spaces out the writes of a ledger's file, so that no workload keeps a core busy with them.
	restPerCount = 50 * time.Microsecond
)

// ledger holds the traffic of one destination until a member has recorded it.
type ledger struct {
	relay  *Relay
	id     string
	wake   retry.Signal
	budget *rate.Limiter // of sums

	peerBudget *rate.Limiter

	ofRereads bool
	prompt    *rate.Limiter // of the reports of rereads that do not wait for the end of their minute

	saving   chan struct{} // held during a write; taken before Relay.mu
	nextSave time.Time     // guarded by saving

	mu        sync.Mutex
	proofs    proofs             // nil once the ledger has ended
	reporters []origin           // the last report of each, the most recent last
	denials   []identity.Traffic // to be sent at once
	sums      tally
	peers     tally // the sums of the flows with a Peer
	failures  failures
	pending   *report // sent until a member answers
	flushTo   int64   // the sums up to this minute need not wait
	quota     denialQuota
	unsaved   bool
	gathering bool // a timer will wake the ledger for the latest rereads
}

// origin identifies a proxy's report.
type origin struct {
	Reporter string `json:"reporter"`
	Sequence uint64 `json:"sequence"`
}

// report is immutable, so that a member can recognize it when it comes again.
type report struct {
	ID      string             `json:"id"`
	Traffic []identity.Traffic `json:"traffic"`
}

// denialQuota counts the single denials of one minute.
type denialQuota struct {
	minute   int64
	all      int // without those of peers
	peers    int
	bySource map[string]int
}

func (q *denialQuota) allow(t identity.Traffic, minute int64) bool {
	if q.minute != minute || q.bySource == nil {
		*q = denialQuota{minute: minute, bySource: map[string]int{}}
	}
	if t.Peer != "" {
		q.peers++
		return q.peers <= pairDenials
	}
	if q.all >= allDenials || q.bySource[t.From] >= pairDenials {
		return false
	}
	q.all += api.TrafficCost(t)
	q.bySource[t.From]++
	return true
}

// Report takes normalized traffic to the SVID's identity, unless it has this report already. When it returns, the
// counts are in the state folder, if that can be written. With last they do not wait for the end of their minute.
func (r *Relay) Report(svid *identity.X509SVID, reporter string, sequence uint64, traffic []identity.Traffic,
	last bool) error {
	l, limit, err := r.lockLedger(svid.ID.String(), false, len(traffic) > 0)
	if l == nil {
		return err
	}
	now := wall()
	l.proofs.offer(svid, r.holderName(), now)
	if l.isNew(origin{reporter, sequence}) {
		for _, t := range traffic {
			if t.Kind == identity.TrafficFailed {
				l.failures.add(t)
			} else if t.Denied && l.hasRoomForDenial(&t.Flow) && l.quota.allow(t, minuteOf(now)) {
				l.denials = append(l.denials, t)
			} else {
				l.tallyOf(&t.Flow).add(t, minuteOf(t.Last))
			}
		}
		r.folded.Add(l.sums.fold(limit) + l.peers.fold(limit/2))
	}
	if l.unsaved = true; last {
		l.flushTo = minuteOf(now)
	}
	l.mu.Unlock()
	l.wake.Notify()
	l.save()
	return nil
}

// lockLedger finds a ledger, or starts one if create is set, and returns the limit of its sums. The caller unlocks it.
func (r *Relay) lockLedger(id string, rereads, create bool) (l *ledger, limit int, err error) {
	for {
		r.mu.Lock()
		l = r.ledgersOf(rereads)[id]
		limit = min(max(tallyBytes/(len(r.ledgers)+len(r.rereads)+1), minTallyBytes), maxTallyBytes)
		if l == nil || r.stopping.Load() {
			break
		}
		r.mu.Unlock() // other destinations must not wait while this one folds
		if l.mu.Lock(); l.proofs != nil && !r.stopping.Load() {
			return l, limit, nil
		}
		l.mu.Unlock() // it has ended meanwhile
	}
	defer r.mu.Unlock()
	switch {
	case r.stopping.Load():
		return nil, 0, errStopping
	case !create:
		return nil, 0, nil
	case len(r.ledgersOf(rereads)) >= api.MaxDestinations:
		return nil, 0, errTooMany
	}
	l = &ledger{
		relay: r, id: id, wake: retry.NewSignal(), budget: rate.NewLimiter(sumRate, sumBurst),
		peerBudget: rate.NewLimiter(peerRate, peerBurst), saving: make(chan struct{}, 1),
		ofRereads: rereads, prompt: rate.NewLimiter(rate.Every(time.Minute), promptBurst),
	}
	l.mu.Lock()
	r.ledgersOf(rereads)[id] = l
	r.running.Go(l.run)
	return l, limit, nil
}

// isNew remembers a report. The caller holds l.mu, as for the next three methods, and for ended and cutReport.
func (l *ledger) isNew(o origin) bool {
	if i := slices.IndexFunc(l.reporters, func(x origin) bool { return x.Reporter == o.Reporter }); i >= 0 {
		if o.Sequence <= l.reporters[i].Sequence {
			return false
		}
		l.reporters = slices.Delete(l.reporters, i, i+1)
	} else if len(l.reporters) >= maxReporters {
		l.reporters = slices.Delete(l.reporters, 0, 1)
	}
	l.reporters = append(l.reporters, o)
	return true
}

func (l *ledger) tallyOf(f *identity.Flow) *tally {
	if f.Peer != "" {
		return &l.peers
	}
	return &l.sums
}

func (l *ledger) hasRoomForDenial(f *identity.Flow) bool {
	peers := 0
	for i := range l.denials {
		if l.denials[i].Peer != "" {
			peers++
		}
	}
	if f.Peer != "" {
		return peers < pairDenials
	}
	return len(l.denials)-peers < allDenials
}

func (l *ledger) waiting() int {
	n := len(l.denials) + len(l.sums.counts) + len(l.peers.counts)
	if l.pending != nil {
		n += len(l.pending.Traffic)
	}
	return n
}

func (l *ledger) run() {
	r, backoff := l.relay, newBackoff()
	defer l.save()
	var refusal string // of the last report, by a member
	// files.save logs the error. A member's refusal is not a failure, because it may concern only this destination.
	keep := task.Task{Name: "save the counts for the audit log", Wake: l.wake}
	keep.Run(r.ctx, func(ctx context.Context, healthy func()) error {
		for ctx.Err() == nil && !l.removeIfEnded(refusal != "") {
			stopping, k := r.stopping.Load(), r.link.Load()
			failuresWait := l.sendFailures(ctx, k, stopping)
			m, wait := l.nextReport(k, stopping)
			wait = min(wait, failuresWait)
			saved := l.save() // before the report is sent, so that a restart sends it under the same ID
			if saved {
				healthy()
			}
			if m == nil {
				if stopping {
					break
				}
				if !saved {
					return task.RetryAfter(wait, errUnsaved)
				}
				retry.SleepOrWake(ctx, wait, l.wake)
				continue
			}
			answer := k.deliver(ctx, m)
			if answer == nil {
				continue
			}
			if answer.Refused != "" && answer.Refused != refusal {
				r.log.Warn("the member rejected a workload's traffic report for the audit log", "id", l.id,
					"trying_again", !answer.Invalid, "error", identity.Printable(answer.Refused))
			}
			if refusal = answer.Refused; refusal != "" && !answer.Invalid {
				if stopping {
					break
				}
				retry.SleepOrWake(ctx, retry.Jitter(backoff.Next()), k.closed)
				continue
			}
			if answer.Invalid {
				r.lost.Add(uint64(len(m.Traffic)))
			}
			backoff.Reset()
			l.mu.Lock()
			l.pending, l.unsaved = nil, true
			l.mu.Unlock()
		}
		return task.ErrFinished
	})
}

// nextReport returns the report to send, or how long there will be none unless something happens.
func (l *ledger) nextReport(k *Link, stopping bool) (m *nodev1.Report, wait time.Duration) {
	if k == nil {
		return nil, checkClockEvery
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.pending == nil {
		if wait = l.cutReport(stopping); l.pending == nil {
			return nil, wait
		}
	}
	return l.toWire(k, l.pending), 0
}

// toWire needs l.mu.
func (l *ledger) toWire(k *Link, r *report) *nodev1.Report {
	l.proofs.sign(k.holder)
	m := &nodev1.Report{Id: r.ID, Proofs: l.proofs.toWire()}
	for i := range r.Traffic {
		m.Traffic = append(m.Traffic, api.TrafficToWire(&r.Traffic[i]))
	}
	return m
}

// cutReport moves what is due into pending, and returns when more will be.
func (l *ledger) cutReport(everything bool) (wait time.Duration) {
	var traffic []identity.Traffic
	size := 0
	add := func(t identity.Traffic) { traffic, size = append(traffic, t), size+t.Size() }
	for len(l.denials) > 0 && size < reportBytes {
		add(l.denials[0])
		l.denials = l.denials[1:]
	}
	now := wall()
	delayed := now.Add(-l.relay.delay)
	wait = time.Minute - delayed.Sub(delayed.Truncate(time.Minute))
	upTo := max(minuteOf(delayed)-1, l.flushTo)
	if everything {
		upTo = minuteOf(now)
	}
	flushed := false
	// Waiting for the budget of a whole report keeps a backlog from leaving one record at a time.
	if missing := api.MaxReportTraffic - l.budget.Tokens(); missing > 0 && !everything {
		wait = time.Duration(missing/sumRate+1) * time.Second
	} else {
		due := l.sums.due(upTo, minuteOf(now))
		for ; len(due) > 0 && size < reportBytes; due = due[1:] {
			t := l.sums.remove(due[0])
			l.budget.ReserveN(time.Now(), api.TrafficCost(t))
			add(t)
		}
		flushed = len(due) == 0
	}
	// Peers get the rest of the report. What exceeds their budgets waits for the next minute.
	due := l.peers.due(upTo, minuteOf(now))
	for ; len(due) > 0 && size < reportBytes; due = due[1:] {
		cost, at := api.TrafficCost(*l.peers.counts[due[0]]), time.Now()
		if !everything && (l.peerBudget.TokensAt(at) < float64(cost) || !l.relay.peerBudget.AllowN(at, cost)) {
			break
		}
		l.peerBudget.ReserveN(at, cost)
		add(l.peers.remove(due[0]))
	}
	if flushed && len(due) == 0 {
		l.flushTo = 0
	}
	if len(traffic) > 0 {
		l.pending, l.unsaved = &report{ID: rand.Text(), Traffic: traffic}, true
	}
	return wait
}

// ended reports whether the ledger is of no more use. Counts are given up only after a member's refusal, because this
// node's clock may be wrong.
func (l *ledger) ended(refused bool) bool {
	over := wall().Sub(l.proofs.until())
	return over > 0 && l.waiting() == 0 || over > identity.MaxTrafficAge && refused
}

func (l *ledger) removeIfEnded(refused bool) bool {
	l.mu.Lock()
	ended := l.ended(refused)
	l.mu.Unlock()
	if !ended {
		return false
	}
	r := l.relay
	l.saving <- struct{}{}
	defer func() { <-l.saving }()
	r.mu.Lock()
	defer r.mu.Unlock()
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.ended(refused) {
		return false
	}
	if n := l.waiting(); n > 0 {
		r.lost.Add(uint64(n))
		r.log.Error("dropping traffic counts that no member accepts any more: the audit log will lack them",
			"id", l.id, "counts", n)
	}
	r.files.remove(l.fileName())
	delete(r.ledgersOf(l.ofRereads), l.id)
	l.proofs, l.unsaved = nil, false
	return true
}

func (l *ledger) fileName() string {
	if l.ofRereads {
		return stem(l.id) + rereadsSuffix
	}
	return countsName(l.id)
}

// save brings the ledger's file up to date. Concurrent callers share one write.
func (l *ledger) save() (saved bool) {
	if l.relay.files.dir == "" {
		return true
	}
	l.saving <- struct{}{}
	defer func() { <-l.saving }()
	l.mu.Lock()
	unsaved := l.unsaved
	l.mu.Unlock()
	if !unsaved {
		return true
	}
	if !l.relay.stopping.Load() {
		time.Sleep(time.Until(l.nextSave))
	}
	l.mu.Lock()
	l.proofs.sign(l.relay.holderName())
	f := &countsFile{
		header:    header{Version: fileVersion, ID: l.id, Proofs: slices.Clone(l.proofs)},
		Reporters: slices.Clone(l.reporters), Denials: slices.Clone(l.denials), Pending: l.pending, FlushTo: l.flushTo,
	}
	for _, y := range []*tally{&l.sums, &l.peers} {
		for b, t := range y.counts {
			f.Sums = append(f.Sums, savedSum{*t, b.minute})
		}
	}
	l.unsaved = false
	l.mu.Unlock()
	if saved = l.relay.files.saveJSON(l.fileName(), f); !saved {
		l.mu.Lock()
		l.unsaved = true
		l.mu.Unlock()
	}
	l.nextSave = time.Now().Add(time.Duration(len(f.Sums)+len(f.Denials)) * restPerCount)
	return saved
}
