// Package refused remembers the agents that this member keeps refusing although their evidence is valid, and reports
// them in countersign check. It looks at the outcome of an attestation or renewal, so it needs no list of the causes.
//
// Anybody can ask to be attested, and must not be able to raise an alarm that way. A caller therefore counts only once
// its evidence has been verified, and causes a warning only if the installation expects it to be an agent. The other
// callers, such as ordinary pods, have a separate table, so that they cannot push the expected ones out.
package refused

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
)

const (
	// A caller is reported after minRefusals that are at least minSpacing apart. A short burst counts once.
	minRefusals, minSpacing = 3, 15 * time.Second
	// A series has ended if the caller stays away for minQuiet, and for twice its longest pause so far.
	minQuiet = time.Minute
	// maxPause is the longest pause in a series. A pod that restarts every five minutes may ask three members in turn.
	maxPause = 16 * time.Minute
	// maxCallers is the size of each table.
	maxCallers = 1024
)

// Config is what a Tracker needs. HomeCluster and HomeAccounts are optional.
type Config struct {
	State State
	// HomeAccounts are the agent accounts that the member's settings name for the Kubernetes cluster HomeCluster.
	HomeCluster  string
	HomeAccounts []string
	// Uptime must not jump when the clock is set.
	Uptime func() time.Duration
}

// State is the replicated state; package store documents the methods.
type State interface {
	Agent(id string) (*identity.Agent, bool)
	BannedWith(a *identity.Agent) (id string, ok bool)
	NodeBanned(cluster, node string) bool
	KubeCluster(name string) (*identity.KubeCluster, bool)
}

// Tracker holds one member's refusals in memory.
type Tracker struct {
	cfg Config

	mu               sync.Mutex
	expected, others table
}

type table map[caller]*series

// caller includes the service account, because all pods of a node would have the same agent ID.
type caller struct{ id, account string }

// series is a run of refusals without a success. Its times are uptimes.
type series struct {
	agent         identity.Agent
	last, counted time.Duration // the last refusal, and the last that was counted
	pause         time.Duration // the longest so far
	count         int
	renewal       bool // the last refusal was that of a renewal
	reason        string
	revision      uint64 // of the agent's record at the last refusal; zero: there was none
}

// New starts nothing.
func New(cfg Config) *Tracker { return &Tracker{cfg: cfg, expected: table{}, others: table{}} }

type attemptKey struct{}

// attempt belongs to the goroutine of one call.
type attempt struct {
	agent    identity.Agent
	accepted bool
	renewal  bool
}

// Identified notes that the caller of Attest has shown a valid token, with which it would become this agent. Any pod or
// cloud instance may have such a token.
func Identified(ctx context.Context, a identity.Agent) { note(ctx, attempt{agent: a}) }

// Accepted notes that a configured kind of node attestation has accepted all of the caller's evidence.
func Accepted(ctx context.Context, a identity.Agent) { note(ctx, attempt{agent: a, accepted: true}) }

// Renewing notes that the caller of Renew has shown the valid SVID of this agent.
func Renewing(ctx context.Context, a identity.Agent) {
	note(ctx, attempt{agent: a, accepted: true, renewal: true})
}

func note(ctx context.Context, a attempt) {
	if current, ok := ctx.Value(attemptKey{}).(*attempt); ok {
		*current = a
	}
}

// Observe returns the Node API with an Attest and a Renew whose outcomes are tracked.
func (t *Tracker) Observe(api nodev1.NodeServer) nodev1.NodeServer { return observed{api, t} }

type observed struct {
	nodev1.NodeServer
	tracker *Tracker
}

type attestStream = grpc.BidiStreamingServer[nodev1.AttestRequest, nodev1.AttestResponse]

type observedStream struct {
	attestStream
	ctx context.Context
}

func (s observedStream) Context() context.Context { return s.ctx }

func (o observed) Attest(stream attestStream) error {
	return o.tracker.track(stream.Context(), func(ctx context.Context) error {
		return o.NodeServer.Attest(observedStream{stream, ctx})
	})
}

func (o observed) Renew(ctx context.Context, req *nodev1.RenewRequest) (*nodev1.AgentSVID, error) {
	var svid *nodev1.AgentSVID
	err := o.tracker.track(ctx, func(ctx context.Context) (err error) {
		svid, err = o.NodeServer.Renew(ctx, req)
		return err
	})
	return svid, err
}

func (t *Tracker) track(ctx context.Context, call func(context.Context) error) error {
	var a attempt
	err := call(context.WithValue(ctx, attemptKey{}, &a))
	hungUp := err != nil && ctx.Err() != nil
	if a.agent.ID != "" && !hungUp {
		t.record(&a, err)
	}
	return err
}

func (t *Tracker) record(a *attempt, refusal error) {
	key, now := caller{a.agent.ID, a.agent.KubeAccount}, t.cfg.Uptime()
	if refusal == nil || t.banned(&a.agent) {
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.expected, key)
		delete(t.others, key)
		return
	}
	callers, revision := t.others, t.revisionOf(key.id)
	if (a.accepted && !t.lacksInstanceKey(&a.agent)) || t.hasAgentAccount(&a.agent) {
		callers = t.expected
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	s := callers[key]
	if s == nil || s.isOver(now, revision) {
		callers.makeRoom(now)
		if s == nil && len(callers) >= maxCallers {
			return
		}
		s = &series{last: now}
		callers[key] = s
	}
	if s.count == 0 || now-s.counted >= minSpacing {
		s.count, s.counted = s.count+1, now
	}
	s.pause, s.last = max(s.pause, now-s.last), now
	s.agent, s.reason, s.revision = a.agent, reasonOf(refusal), revision
	s.renewal = a.renewal
}

// makeRoom keeps the running series. If new callers replaced them, none of a large fleet would last to be reported.
func (callers table) makeRoom(now time.Duration) {
	if len(callers) < maxCallers {
		return
	}
	for key, s := range callers {
		if s.ended(now) {
			delete(callers, key)
		}
	}
}

// isOver reports whether a refusal begins a new series. It does after a long pause, or after a shorter one during which
// another member has admitted the agent.
func (s *series) isOver(now time.Duration, revision uint64) bool {
	return now-s.last > maxPause || (s.ended(now) && (s.reportable() || revision > s.revision))
}

func (s *series) reportable() bool { return s.count >= minRefusals }

func (s *series) ended(now time.Duration) bool { return now-s.last > max(minQuiet, 2*s.pause) }

// lacksInstanceKey reports whether the caller claims a cloud instance without the key that is on record for its agent.
// Any pod on the instance can get its token, and cannot be told from an agent that is new or has lost its key.
func (t *Tracker) lacksInstanceKey(a *identity.Agent) bool {
	stored, ok := t.cfg.State.Agent(a.ID)
	return a.Provider != "" && (!ok || !bytes.Equal(stored.Key, a.Key))
}

func (t *Tracker) hasAgentAccount(a *identity.Agent) bool {
	if a.KubeCluster == t.cfg.HomeCluster && slices.Contains(t.cfg.HomeAccounts, a.KubeAccount) {
		return true
	}
	k, ok := t.cfg.State.KubeCluster(a.KubeCluster)
	return ok && slices.Contains(k.AgentAccounts, a.KubeAccount)
}

func (t *Tracker) banned(a *identity.Agent) bool {
	if stored, ok := t.cfg.State.Agent(a.ID); ok && stored.Banned {
		return true
	}
	if _, ok := t.cfg.State.BannedWith(a); ok {
		return true
	}
	return a.Kind != node.KindJoin && a.KubeNode != "" && t.cfg.State.NodeBanned(a.KubeCluster, a.KubeNode)
}

func (t *Tracker) revisionOf(agent string) uint64 {
	if stored, ok := t.cfg.State.Agent(agent); ok {
		return stored.Revision
	}
	return 0
}
