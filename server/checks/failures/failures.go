// Package failures remembers the agents and workloads that this member keeps refusing, and reports them in countersign
// check. It looks at the outcomes of calls, so it needs no list of the causes. A Tracker reports one member's
// refusals. A Failing joins what all members know, and warns of the calls, identities and secrets that keep failing.
//
// Anybody can ask to be attested, and must not be able to raise an alarm that way. A caller therefore causes a warning
// only if its evidence has been verified, and the installation expects it to be an agent. The other callers, such as
// ordinary pods, have separate tables, so that they cannot push the expected ones out.
package failures

import (
	"bytes"
	"context"
	"iter"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/state"
)

// Config is what a Tracker needs.
type Config struct {
	State state.Reader
	// HomeAccounts are the agent accounts that the member's settings name for the Kubernetes cluster HomeCluster.
	HomeCluster  string
	HomeAccounts []string
	// Uptime must not jump when the clock is set.
	Uptime func() time.Duration
	Now    func() time.Time

	// These functions tell whether the cause of a refusal is gone. They must not block or record anything.
	Agents      func() iter.Seq[*identity.Agent]
	HasIdentity func([]identity.Selector) bool
	HasSecret   func(ids []string, name string) bool

	// IsWaiting reports whether a workload that was refused a secret waits for it, and so has no need to ask again.
	IsWaiting func(ids []string, name string) bool
}

// Tracker holds one member's refusals in memory.
type Tracker struct {
	cfg Config

	mu               sync.Mutex
	expected, others table

	workloads, secrets, strangers refusalLog // see ExamineWorkloads
	callers                       refusalLog // likewise: those that a proxy could not verify
	agents, machines              refusalLog // see ExamineAgents
}

type table map[caller]*series

// caller includes the service account, because all pods of a node would have the same agent ID.
type caller struct{ id, account string }

// series is a run of an agent's refusals without a success.
type series struct {
	streak
	agent    identity.Agent
	renewal  bool // the last refusal was that of a renewal
	reason   string
	revision uint64 // of the agent's record at the last refusal; zero: there was none
}

// New starts nothing.
func New(cfg Config) *Tracker { return &Tracker{cfg: cfg, expected: table{}, others: table{}} }

type attemptKey struct{}

// attempt belongs to the goroutine of one call.
type attempt struct {
	agent    identity.Agent
	accepted bool
	renewal  bool
	followUp bool // it only follows another attempt, whose refusal says more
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

// FollowingUp notes that the caller of Attest was just refused a used join token, and now asks whether it used that
// token itself. If it has not, as after its disk was wiped, the refusal of the token is the one to report.
func FollowingUp(ctx context.Context) { note(ctx, attempt{followUp: true}) }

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
	a, err := o.tracker.track(stream.Context(), func(ctx context.Context) error {
		return o.NodeServer.Attest(observedStream{stream, ctx})
	})
	if err != nil && !a.followUp {
		o.tracker.noteAttestation(stream.Context(), &a.agent, err)
	}
	return err
}

func (o observed) Renew(ctx context.Context, req *nodev1.RenewRequest) (*nodev1.AgentSVID, error) {
	var svid *nodev1.AgentSVID
	_, err := o.tracker.track(ctx, func(ctx context.Context) (err error) {
		svid, err = o.NodeServer.Renew(ctx, req)
		return err
	})
	return svid, err
}

// track also returns what the call has shown. The agent's ID is empty if there was no valid evidence.
func (t *Tracker) track(ctx context.Context, call func(context.Context) error) (*attempt, error) {
	var a attempt
	err := call(context.WithValue(ctx, attemptKey{}, &a))
	hungUp := err != nil && ctx.Err() != nil
	if a.agent.ID != "" && !hungUp {
		t.record(&a, err)
	}
	return &a, err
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
		makeRoom(callers, now)
		if s == nil && len(callers) >= maxCallers {
			return
		}
		s = &series{}
		callers[key] = s
	}
	s.add(now, minSpacing)
	s.agent, s.reason, s.revision = a.agent, reasonOf(refusal), revision
	s.renewal = a.renewal
}

// isOver reports whether a refusal begins a new series. It does after a long pause, or after a shorter one during which
// another member has admitted the agent.
func (s *series) isOver(now time.Duration, revision uint64) bool {
	return s.lapsed(now) || (s.ended(now) && revision > s.revision)
}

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
