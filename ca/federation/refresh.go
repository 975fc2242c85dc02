package federation

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// RefresherConfig configures a Refresher.
type RefresherConfig struct {
	// Fetch gets the bundle from one endpoint; see Client.Fetch.
	Fetch func(ctx context.Context, f identity.Federation) (*identity.Bundle, error)
	Log   *slog.Logger
}

// Refresher fetches each partner's bundle at the partner's refresh hint, and on demand. It keeps only the status of
// each poll. The caller stores the bundles, including the last good one.
type Refresher struct {
	cfg RefresherConfig

	mu    sync.Mutex
	known map[string]*pollState // by trust domain
	wake  retry.Signal          // tells Run that there may be new work
}

// pollState is the polling state of one relationship.
type pollState struct {
	revision uint64 // of the relationship; a change resets the state
	turn     chan struct{}
	busy     bool // Run is polling it
	status   identity.FederationStatus
	interval time.Duration
}

const (
	// MinInterval and MaxInterval bound the polling interval, whatever a partner's hint says.
	MinInterval = time.Second
	MaxInterval = time.Hour
	// maxParallel is how many partners are polled at a time, so that a slow one does not delay the others.
	maxParallel = 8
	// jitter is how early or late a poll may be, in percent of the interval. It spreads out polls that began together.
	jitter = 10
	// firstPollWithin is the period over which a new leader spreads its first polls.
	firstPollWithin = 2 * time.Second
)

// NewRefresher makes a Refresher that does nothing yet.
func NewRefresher(cfg RefresherConfig) *Refresher {
	return &Refresher{cfg: cfg, known: map[string]*pollState{}, wake: retry.NewSignal()}
}

// Changed tells Run that the relationships may have changed.
func (r *Refresher) Changed() { r.wake.Notify() }

// Status returns the status of a relationship. ok is false if this member has not polled it since it became leader.
func (r *Refresher) Status(trustDomain string) (st identity.FederationStatus, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if p := r.known[trustDomain]; p != nil {
		return p.status, true
	}
	return identity.FederationStatus{}, false
}

// Run polls the relationships of source until ctx ends. It then forgets their status, which the next leader tracks.
//
// store receives each bundle. It must refuse a sequence below the last one, and return only when the bundle is durable.
// Its warning describes anything odd about a bundle that it accepted.
func (r *Refresher) Run(ctx context.Context, source func() []identity.Federation,
	store func(context.Context, identity.Federation, *identity.Bundle) (warning string, err error)) error {
	var wg sync.WaitGroup
	defer func() {
		wg.Wait()
		r.mu.Lock()
		clear(r.known)
		r.mu.Unlock()
	}()
	slots := make(chan struct{}, maxParallel)
	for {
		due, next := r.due(source(), time.Now())
		for _, f := range due {
			select {
			case slots <- struct{}{}:
			case <-ctx.Done():
				return nil
			}
			wg.Go(func() {
				defer func() {
					<-slots
					r.Changed() // there is a new time to wait for
				}()
				_ = r.refresh(ctx, f.TrustDomain, source, store) // the status records the error
			})
		}
		if !retry.SleepOrWake(ctx, next, r.wake) {
			return nil
		}
	}
}

// due brings the known relationships in line with all. It returns those to poll now, and the time until the next poll.
func (r *Refresher) due(all []identity.Federation, now time.Time) (due []identity.Federation, next time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	there := make(map[string]bool, len(all))
	next = MaxInterval
	for _, f := range all {
		there[f.TrustDomain] = true
		p := r.stateOf(f, now)
		switch wait := p.status.NextRefresh.Sub(now); {
		case p.busy:
		case wait > 0:
			next = min(next, wait)
		default:
			p.busy = true
			due = append(due, f)
		}
	}
	for td := range r.known {
		if !there[td] {
			delete(r.known, td)
		}
	}
	return due, next
}

// stateOf returns the state for the current revision of a relationship. The caller holds mu.
func (r *Refresher) stateOf(f identity.Federation, now time.Time) *pollState {
	p := r.known[f.TrustDomain]
	if p == nil || p.revision != f.Revision {
		p = &pollState{revision: f.Revision, turn: make(chan struct{}, 1), interval: Interval(f.Bundle)}
		if f.Bundle != nil && !f.Bundle.Pinned { // an earlier leader has polled it
			p.status.NextRefresh = now.Add(rand.N(firstPollWithin))
		}
		r.known[f.TrustDomain] = p
	}
	return p
}

// Refresh polls a partner now, and returns when its bundle is stored or the poll has failed. source and store are as
// for Run.
func (r *Refresher) Refresh(ctx context.Context, trustDomain string, source func() []identity.Federation,
	store func(context.Context, identity.Federation, *identity.Bundle) (warning string, err error)) error {
	err := r.refresh(ctx, trustDomain, source, store)
	r.Changed()
	return err
}

// refresh runs one poll. Polls of one partner are serialized, and each verifies by the newest bundle.
func (r *Refresher) refresh(ctx context.Context, trustDomain string, source func() []identity.Federation,
	store func(context.Context, identity.Federation, *identity.Bundle) (string, error)) error {
	_, p, err := r.newest(trustDomain, source)
	if err != nil {
		return err
	}
	turn := p.turn // p is replaced below if the relationship changes during the wait
	select {
	case turn <- struct{}{}:
		defer func() { <-turn }()
	case <-ctx.Done():
		return ctx.Err()
	}
	f, p, err := r.newest(trustDomain, source)
	if err != nil {
		return err
	}
	b, err := r.cfg.Fetch(ctx, f)
	warning := ""
	if err == nil {
		if warning, err = store(ctx, f, b); err != nil {
			err = fmt.Errorf("storing the fetched bundle: %w", err)
		}
	}
	now := time.Now()
	r.mu.Lock()
	defer r.mu.Unlock()
	st := &p.status
	p.busy, st.LastAttempt = false, now
	if err == nil {
		p.interval = bound(b.RefreshHint)
		st.LastSuccess, st.Failures, st.LastError, st.Warning = now, 0, "", oneLine(warning)
	} else if ctx.Err() == nil || !errors.Is(err, ctx.Err()) {
		st.Failures++
		st.LastError = oneLine(err.Error())
		if st.Failures == 1 {
			r.cfg.Log.Warn("cannot refresh a federated bundle: keeping the last good one",
				"trust_domain", f.TrustDomain, "url", identity.RedactURL(f.URL), "error", st.LastError)
		}
	}
	st.NextRefresh = now.Add(pollDelay(p.interval, st.Failures))
	return err
}

func (r *Refresher) newest(trustDomain string,
	source func() []identity.Federation) (identity.Federation, *pollState, error) {
	for _, f := range source() {
		if f.TrustDomain == trustDomain {
			r.mu.Lock()
			defer r.mu.Unlock()
			return f, r.stateOf(f, time.Now()), nil
		}
	}
	return identity.Federation{}, nil, fmt.Errorf("%w: no federation with %q", identity.ErrNotFound, trustDomain)
}

// Interval returns the polling interval that a partner's bundle asks for.
func Interval(b *identity.FederatedBundle) time.Duration {
	if b == nil {
		return bound(0)
	}
	return bound(b.RefreshHint)
}

func bound(hint time.Duration) time.Duration {
	if hint <= 0 {
		return identity.DefaultRefreshHint
	}
	return max(MinInterval, min(hint, MaxInterval))
}

// pollDelay returns the time until the next poll. It is one interval, also after a failure (SPIFFE Federation, section
// 6.2), and two after repeated failures. It is never longer, because a partner signs with a new key three intervals
// after publishing it, and may recover from an outage within that time.
func pollDelay(interval time.Duration, failures int) time.Duration {
	if failures > 1 {
		interval *= 2
	}
	span := interval * jitter / 100
	return interval - span + rand.N(2*span+1)
}
