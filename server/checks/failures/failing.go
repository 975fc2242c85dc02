package failures

import (
	"context"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/recentuse"
)

// This file and those that follow it hold one rule. Two minutes of only failing, without a deny or a revocation, is a
// warning if it worked within a day or one of our own programs reports it. Otherwise it is a notice.
//
//	failing.go   each member notes the failures that it sees, as package recentuse does for the successes
//	programs.go  it also notes the reports of proxy, files and exec
//	ask.go       the member that is asked joins what all members know
//	judge.go     it applies the rule
//	report.go    it words the findings, within the reader's scopes, and facts.go adds what the state shows

const (
	// countEvery is how often a member that knows of failures counts the warnings for its metric.
	countEvery = 20 * time.Second
	// minAbsences is at how many counts in a row a destination must have had no proxy to excuse the failures. A shorter
	// absence is a restart of its proxy or a reconnect of its agent, which must not turn a warning into a notice.
	minAbsences = 2
)

// FailingConfig is what a Failing needs.
type FailingConfig struct {
	peers.Self
	State   Grants
	Cluster peers.Asked
	Worked  *recentuse.Memory

	// HasProxy reports whether this member's agents have a proxy with the SPIFFE ID that runs or has crashed.
	HasProxy func(id string) bool
	// These are as in Config.
	HasIdentity func([]identity.Selector) bool
	HasSecret   func(ids []string, name string) bool
	IsWaiting   func(ids []string, name string) bool
}

// Grants is state.Reader with what else this package needs. The rules of server.State apply.
type Grants interface {
	state.Reader
	Secret(name string) (*secret.Secret, error)
}

// Failing finds the calls, identities and secrets that keep failing.
type Failing struct {
	memberv1.UnsafeOutcomesServer
	cfg      FailingConfig
	warnings atomic.Int64

	mu sync.Mutex
	// The uses that this member has seen work have a table of their own, so that strangers cannot push them out.
	// So have the reports of programs.
	known, reported, others runTable
	// absences says at how many of the latest counts the destination of a failing call has had no proxy.
	absences map[string]int
}

// NewFailing starts nothing.
func NewFailing(cfg FailingConfig) *Failing { return &Failing{cfg: cfg} }

// Run keeps Warnings current. A member that knows of no failure asks nobody.
func (f *Failing) Run(ctx context.Context) {
	task.Task{Name: "count the failing workloads"}.Every(ctx, countEvery, func(ctx context.Context) error {
		f.count(ctx)
		return nil
	})
}

func (f *Failing) count(ctx context.Context) {
	ctx, own := skipmembers.Ensure(ctx), f.ownRuns()
	var warnings int64
	if len(own) > 0 {
		all, _ := f.find(ctx)
		for _, h := range all {
			if h.isWarning() {
				warnings++
			}
		}
	}
	f.warnings.Store(warnings)
	f.countAbsences(ctx, own)
}

func (f *Failing) countAbsences(ctx context.Context, own []*run) {
	e := newEvidence()
	e.runs = slices.DeleteFunc(own, func(r *run) bool { return r.unansweredBy() == "" })
	f.askSuccesses(ctx, e, func(r *run) []recentuse.Use { return []recentuse.Use{r.attempt()} })

	f.mu.Lock()
	defer f.mu.Unlock()
	absences := map[string]int{}
	for _, r := range e.runs {
		if id := r.unansweredBy(); !e.running[id] {
			absences[id] = f.absences[id] + 1
		}
	}
	f.absences = absences
}

// Warnings is how many uses in the whole cluster have a warning. It is zero if this member has seen none of them fail.
func (f *Failing) Warnings() int { return int(f.warnings.Load()) }

// NoteEvent takes an audit event, with the name of its gRPC code if it has one. As for Tracker.Note, neither an outage
// nor a rate limit counts.
func (f *Failing) NoteEvent(code string, e *audit.Event) {
	if e.Outcome != audit.Refused || code == codes.ResourceExhausted.String() || e.Who.Kind == "admin" {
		return
	}

	r := &run{times: []time.Time{f.cfg.Now()}, cause: causeRefused, reason: quoteReason(e.Reason)}
	r.selectors, _ = identity.ParseSelectors(e.Workload)
	if e.Who.Kind == "agent" {
		r.agent = e.Who.ID
	}

	switch e.Action {
	case audit.Connect:
		if t, ok := audit.TrafficOf(e); ok {
			f.NoteTraffic("", &t)
		}
		return
	case audit.IssueX509, audit.IssueJWT, audit.IssueWIT:
		uses := recentuse.IdentitiesOf(r.selectors, r.agent, string(e.Action))
		if len(uses) == 0 { // its evidence was not verified
			return
		}
		r.use = uses[0]
		if selectors, noEntry := identity.NoEntrySelectors(e.Reason); noEntry {
			r.cause, r.reason, r.selectors = causeNoEntry, "", selectors
		}
	case audit.ReadSecret:
		if len(e.Subjects) < 2 { // the secret's name, and then the workload's IDs
			return
		}
		name, ids := e.Subjects[0], e.Subjects[1:]
		r.use = recentuse.Use{Kind: recentuse.Secret, By: strings.Join(ids, " "), Of: name}
		if code == codes.NotFound.String() {
			r.cause = causeMissing
		}
	default:
		return
	}
	f.add(r)
}

// NoteRejectedToken takes the rejection of a token that a Kubernetes cluster has signed, or one of its agents has sent.
// Such a token proves no service account, so it counts for the whole cluster.
func (f *Failing) NoteRejectedToken(cluster string, err error) {
	f.add(&run{
		use:   recentuse.Use{Kind: recentuse.Tokens, By: cluster},
		times: []time.Time{f.cfg.Now()}, cause: causeRefused, reason: quote(checks.Reason(err)),
	})
}

// NoteTraffic takes normalized traffic that was denied, or is of the kind identity.TrafficFailed. agent has sent it,
// and may be empty.
func (f *Failing) NoteTraffic(agent string, t *identity.Traffic) {
	if report, ok := selfreport.Of(&t.Flow); ok {
		f.noteReport(t.To, agent, report)
		return
	}

	use, ok := recentuse.CallOf(&t.Flow)
	if !ok || t.Kind == identity.TrafficCut { // the caller's next attempt tells whether it still wants to call
		return
	}
	if use.Kind == recentuse.Connection {
		use.Kind = recentuse.Port // whether its requests were parsed before does not matter
	}

	r := &run{use: use, times: []time.Time{t.First, t.Last}, reason: t.Reason}
	switch {
	case t.Kind != identity.TrafficFailed:
		r.cause, r.rule = causeDenied, t.Rule
	case t.Reason == identity.FailedProgram:
		r.cause = causeProgram
	default: // the caller reports it, and knows only the port of the destination's proxy
		r.use = recentuse.Use{Kind: recentuse.Pair, By: t.To, Of: t.From, Port: t.Port}
		r.cause = causeHandshake
		if other, ok := strings.CutPrefix(t.Reason, identity.FailedOtherID); ok && isID(other) {
			r.cause, r.otherID = causeOtherID, other
		} else if t.Reason == identity.FailedUnreachable {
			r.cause = causeUnreachable
		}
	}
	f.add(r)
}

func (f *Failing) add(r *run) {
	if u := r.attempt(); u.Kind == recentuse.Secret {
		r.blocked = !f.cfg.HasSecret(strings.Fields(u.By), u.Of)
	}

	success, hasWorked := f.ownPrecedent(r)
	isProhibited := f.prohibition(r) != noExcuse || f.isBlocked(success.ID)

	table := &f.others
	if r.cause == causeReported {
		table = &f.reported
	} else if hasWorked {
		table = &f.known
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	if isProhibited || f.absences[r.unansweredBy()] >= minAbsences {
		r.excusedAt = r.last()
	}
	table.add(r)
}

// ownRuns returns copies of the runs that may still go on, those of the known callers first. It forgets the others.
func (f *Failing) ownRuns() (all []*run) {
	for _, table := range []*runTable{&f.known, &f.reported, &f.others} {
		for _, r := range f.copyRuns(table) {
			isRead := r.use.Kind == recentuse.Secret
			r.waiting = isRead && r.blocked && f.cfg.IsWaiting(strings.Fields(r.use.By), r.use.Of)
			isOver := f.isRepaired(r) || (!r.waiting && f.cfg.Now().Sub(r.last()).Abs() > maxPause)

			f.mu.Lock()
			if stored := table.runs[r.use]; stored != nil && stored.last().Equal(r.last()) {
				stored.waiting = r.waiting
				if isOver {
					table.remove(r.use)
				}
			}
			f.mu.Unlock()

			if !isOver {
				all = append(all, r)
			}
		}
	}
	return all
}

func (f *Failing) copyRuns(table *runTable) (all []*run) {
	f.mu.Lock()
	defer f.mu.Unlock()

	for _, r := range table.runs {
		all = append(all, new(*r)) // merge replaces the slices, and never modifies them
	}
	return all
}
