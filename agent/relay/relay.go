// Package relay carries rules from a member to the proxies of a node, and their counts back. Package agent gives it the
// stream to a member (link.go), and package workloadapi/mesh calls it with the SVIDs of attested callers.
//
// A destination has a subscription once a proxy asks for its rules, and a ledger once a proxy reports its traffic. Each
// has its own goroutine, lock and file, so one workload never waits for another. Without proxies there are none.
// A workload that rereads a secret has a second ledger for those counts (rereads.go). The revocations are the same for
// all proxies (revocations.go).
package relay

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"countersign.io/countersign/agent/hostclock"
	"countersign.io/countersign/api"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

const (
	// drainTime is how long a stopping agent waits for a member to record its counts.
	drainTime = 2 * time.Second
	// answerTime is how long a member may be silent before a subscription or report is sent again.
	answerTime = time.Minute
	// The delays after a member's refusal.
	minRetry = 100 * time.Millisecond
	maxRetry = 30 * time.Second
	// checkClockEvery bounds a wait for a time of the wall clock, which may be set meanwhile.
	checkClockEvery = time.Minute
)

var (
	errStopping = fmt.Errorf("%w: %w: try again", identity.ErrUnavailable, errcode.ErrAgentStopping)
	errTooMany  = fmt.Errorf("%w: this agent already serves proxies for %d identities, which is the limit",
		identity.ErrExhausted, api.MaxDestinations)
	errUnsaved = errors.New("the agent could not write a file in its state directory, and will try again")
)

// Config configures a Relay.
type Config struct {
	Dir string // a folder within the agent's state folder, made when it is needed; empty: nothing outlives the process
	Log *slog.Logger
}

// Relay is safe for concurrent use.
type Relay struct {
	log   *slog.Logger
	files *files
	clock hostclock.Clock // decides when rules expire
	// delay is how long after its end a minute's counts are sent. It is random, to spread the agents.
	delay time.Duration

	proxies proxyCounts
	// peerBudget keeps the plaintext flows of all destinations within a part of what a member takes from an agent.
	peerBudget *rate.Limiter

	link     atomic.Pointer[Link] // nil: no member is connected
	holder   atomic.Value         // string: the name by which members last knew this agent
	stopping atomic.Bool          // set under mu
	ctx      context.Context      // ends the goroutines
	cancel   context.CancelFunc
	running  sync.WaitGroup

	revoked        atomic.Pointer[api.Revoked] // nil: unknown; changed under mu
	revokedChanged retry.Broadcast
	savingRevoked  sync.Mutex
	revocations    revocations

	largeBytes   atomic.Int64 // of the large sets, see maxLargeBytes
	folded, lost atomic.Uint64

	mu      sync.Mutex // taken before that of a subscription or ledger
	subs    map[string]*subscription
	ledgers map[string]*ledger // of traffic
	rereads map[string]*ledger
}

// New starts nothing. The first call for a destination starts a goroutine, which Stop ends.
func New(cfg Config) *Relay {
	r := &Relay{
		log: cfg.Log, files: &files{dir: cfg.Dir, log: cfg.Log, write: durable.WriteFile},
		delay: 3*time.Second + rand.N(55*time.Second),
		subs:  map[string]*subscription{}, ledgers: map[string]*ledger{}, rereads: map[string]*ledger{},
		peerBudget: rate.NewLimiter(allPeersRate, allPeersBurst),
	}
	r.holder.Store("")
	r.revocations.old, r.revocations.lacking = map[string]int{}, map[lack]int{}
	r.Start(context.Background())
	return r
}

// Start makes the relay's background work part of the process that ctx belongs to, which then reports a lasting
// failure. The work ends with Stop, and not with ctx. Start is optional, and must precede every call that gives the
// relay something to hold.
func (r *Relay) Start(ctx context.Context) {
	r.clock.Follow(ctx)
	r.ctx, r.cancel = context.WithCancel(context.WithoutCancel(ctx))
}

// saveTask describes the writing of a file that all proxies share.
func (r *Relay) saveTask(name, message string) task.Task {
	return task.Task{
		Name: name, Log: r.log, Level: slog.LevelError, Message: message,
		Backoff: retry.Backoff{Min: maxRetry, Max: maxRetry},
	}
}

// Stop refuses further calls and hands the waiting counts to the member, if one is connected and answers in time.
func (r *Relay) Stop() {
	r.mu.Lock()
	r.stopping.Store(true)
	r.mu.Unlock()
	r.wakeAll()
	defer r.cancel()
	defer time.AfterFunc(drainTime, r.cancel).Stop()
	r.running.Wait()
	if n := r.Stats().Waiting; n > 0 {
		r.log.Warn("stopping before all traffic counts were sent to a member, so the audit log may lack them",
			"counts", n,
			"kept_in_state_folder", r.files.dir != "")
	}
}

func (r *Relay) all() ([]*subscription, []*ledger) {
	r.mu.Lock()
	defer r.mu.Unlock()
	ledgers := slices.Collect(maps.Values(r.ledgers))
	return slices.Collect(maps.Values(r.subs)), slices.AppendSeq(ledgers, maps.Values(r.rereads))
}

// ledgersOf returns the ledgers of one kind. The caller holds mu.
func (r *Relay) ledgersOf(rereads bool) map[string]*ledger {
	if rereads {
		return r.rereads
	}
	return r.ledgers
}

func (r *Relay) wakeAll() {
	subs, ledgers := r.all()
	for _, s := range subs {
		s.wake.Notify()
	}
	for _, l := range ledgers {
		l.wake.Notify()
	}
}

// BeginHistory makes the next set of each destination count whatever its revision: the cluster was made anew.
func (r *Relay) BeginHistory() {
	r.forgetRevocations()
	subs, _ := r.all()
	for _, s := range subs {
		s.forgetPosition()
	}
}

// Stats are counters and gauges for monitoring.
type Stats struct {
	Destinations int    // whose rules the agent follows
	Unconfirmed  int    // of those: no member has confirmed the rules for the newest SVID
	Waiting      int    // counts that no member has recorded yet
	Folded       uint64 // times that a count lost a detail, to bound memory
	Lost         uint64 // counts that were given up
}

// Stats returns the present figures.
func (r *Relay) Stats() Stats {
	subs, ledgers := r.all()
	st := Stats{Destinations: len(subs), Folded: r.folded.Load(), Lost: r.lost.Load()}
	for _, s := range subs {
		s.mu.Lock()
		if s.refused != "" || !s.confirmed() {
			st.Unconfirmed++
		}
		s.mu.Unlock()
	}
	for _, l := range ledgers {
		l.mu.Lock()
		st.Waiting += l.waiting()
		l.mu.Unlock()
	}
	return st
}

// wall returns the time without its monotonic reading, for comparisons with certificates.
func wall() time.Time { return time.Now().Round(0) }

func newBackoff() retry.Backoff { return retry.Backoff{Min: minRetry, Max: maxRetry} }
