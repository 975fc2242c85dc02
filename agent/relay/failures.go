package relay

import (
	"context"
	"crypto/rand"
	"math"
	"time"

	"countersign.io/countersign/identity"
)

const (
	// failurePause is the least time between two reports of failures of one proxy's identity.
	failurePause = 10 * time.Second
	// maxFailures is how many different failures wait for that report. They all fit into it.
	maxFailures = reportBytes / (1 << 10)
)

// failures holds the traffic of the kind identity.TrafficFailed. It is not for the audit log, and is soon out of date.
// It is therefore never saved, is sent only once, and is dropped if there is no room. The ledger's lock guards it.
type failures struct {
	waiting tally
	next    time.Time // of the next report
	tooOld  *Link     // whose member does not know this kind
}

func (f *failures) add(t identity.Traffic) {
	_, known := f.waiting.counts[bucket{Flow: t.Flow}]
	if known || (len(f.waiting.counts) < maxFailures && f.waiting.size < reportBytes) {
		f.waiting.add(t, 0)
	}
}

// cut returns the report that is due, or else how long there will be none unless something happens. An agent that
// is stopping does not pause, because that of "exec --direct" stops right after the report of a failed start.
func (f *failures) cut(k *Link, stopping bool) (_ *report, wait time.Duration) {
	if k == f.tooOld {
		f.waiting = tally{}
	}
	if len(f.waiting.counts) == 0 {
		return nil, math.MaxInt64
	}
	if wait := time.Until(f.next); wait > 0 && !stopping {
		return nil, wait
	}

	r := &report{ID: rand.Text()}
	for b := range f.waiting.counts {
		r.Traffic = append(r.Traffic, f.waiting.remove(b))
	}
	f.next = time.Now().Add(failurePause)
	return r, 0
}

// sendFailures sends the failures that are due, and returns when more may be.
func (l *ledger) sendFailures(ctx context.Context, k *Link, stopping bool) (wait time.Duration) {
	if k == nil {
		return math.MaxInt64
	}

	l.mu.Lock()
	r, wait := l.failures.cut(k, stopping)
	if r == nil {
		l.mu.Unlock()
		return wait
	}
	m := l.toWire(k, r)
	l.mu.Unlock()

	if k.deliver(ctx, m).GetInvalid() {
		l.mu.Lock()
		l.failures.tooOld = k
		l.mu.Unlock()
	}
	return failurePause
}
