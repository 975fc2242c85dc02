// Package push notifies connected agents, and pods without an agent, of the changes that concern them. hub.go finds the
// affected workloads, assess.go and compare.go judge what a change means for each, session.go and notice.go queue the
// notifications, and sync.go and follow.go serve the streams. pods.go ends the workloads of pods that are gone.
//
// The same streams carry rules to proxies and their traffic back. proof.go verifies which destinations an agent serves,
// subscriptions.go indexes them, ruleset.go and channel.go send their sets, and records.go writes the audit records.
// revocations.go sends the revocations, and knows which agents have them.
package push

import (
	"context"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/state"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	State    state.Reader
	Access   Access
	Issuer   Issuer
	Partners Partners
	Audit    Audit
	Pods     Pods
	// Ready must return an error while this member may not issue.
	Ready func() error
	// InQuorum reports whether a majority of the members is up. It must not block.
	InQuorum func() bool
	// Steady returns a time that setting the clock does not affect.
	Steady func() time.Time
	// AgentChanged is called when an agent comes, goes or acknowledges a new bundle. It must not block.
	AgentChanged func()
	// CallFailed is told the normalized traffic of the kind identity.TrafficFailed, and the agent that has sent
	// it, which is empty for a sidecar. It must not block.
	CallFailed func(agent string, t *identity.Traffic)
	// AgentHello is told an agent's Hello before the first push. It must not block.
	AgentHello func(agent string, hello *nodev1.Hello)
	// CheckProvided must refuse the selectors of an identity provider's workload that is no longer served, with
	// identity.ErrDenied. It must not block.
	CheckProvided func([]identity.Selector) error
	// WorkloadOf must return the selectors that identify a pod or a job, and none that changes with its token.
	WorkloadOf func([]identity.Selector) []string
}

// Audit writes records in the name of a stream's caller. *rpc.Server implements it.
type Audit interface {
	Event(ctx context.Context, action audit.Action, outcome audit.Outcome) audit.Event
	// Record must return nil only once the events are durable, and must not fold them.
	Record(ctx context.Context, events ...audit.Event) error
	// RecordRefusal must not block.
	RecordRefusal(ctx context.Context, action audit.Action, err error, subjects, workload []string)
}

// Access decides which callers are served. *access.Service implements it.
type Access interface {
	CheckServed(id string) error
	// LiveAgent must refuse a banned or evicted agent and an expired SVID.
	LiveAgent(c rpc.Caller) (*identity.Agent, error)
}

// Issuer verifies evidence. *issuance.Service implements it.
type Issuer interface {
	// Matching must return the entries that issuance would use. It runs under the hub's lock and must not block.
	Matching(sel []identity.Selector) (entries []*identity.Entry, decided bool)
	// Prove must return only selectors that the evidence proves.
	Prove(ctx context.Context, who rpc.Call, ev *workloadv1.Evidence) ([]identity.Selector, error)
	ExpectedIDs(sel []identity.Selector) (ids []string, until time.Time, decided bool)
	Grantable(sel []identity.Selector, only []string) (entries []*identity.Entry, decided bool)
}

// Partners knows the federated trust domains. *federations.Service implements it.
type Partners interface {
	FederatedToWire(tds []string) (out []*workloadv1.Bundle, of []string)
}

// Service serves Sync and Follow of the Node API.
type Service struct {
	cfg    Config
	proofs *authn.Checker
	*hub
	rules   ruleIndex
	records recorder
	refused refusedKeys
	lookups *rate.Limiter // see podLookupRate

	current     currentStatus
	redirected  redirects
	revocations revocations
}

// New starts nothing.
func New(cfg Config) *Service {
	s := &Service{cfg: cfg, hub: newHub(cfg.Issuer.Matching, cfg.Now)}
	s.proofs = authn.New(authn.Config{TrustDomain: cfg.TrustDomain, Now: cfg.Now, State: cfg.State})
	s.hub.steady, s.hub.kubeClusters, s.hub.hasBlockedID = cfg.Steady, cfg.State.KubeClusters, s.hasBlockedID
	s.hub.grantable = s.cfg.Issuer.Grantable
	s.hub.policiesOf = func(id string) ([]*secret.Policy, bool) {
		return s.cfg.State.SecretPoliciesOverlapping(secret.Root, identity.Pattern(id), maxPolicies)
	}
	s.hub.entry = cfg.State.Entry
	s.hub.hasAgent = func(id string) bool {
		_, ok := cfg.State.Agent(id)
		return ok
	}
	s.hub.podWatch = cfg.Pods
	s.hub.outdatePods()
	s.revocations.state, s.revocations.ids = s.cfg.State, s.cfg.Issuer
	s.revocations.seen = s.revocations.current()
	s.rules = ruleIndex{
		now: cfg.Now, steady: cfg.Steady, holders: map[string]*holder{}, byID: map[string]*destination{},
		byPattern: map[identity.Pattern]map[*destination]struct{}{},
	}
	s.lookups = rate.NewLimiter(podLookupRate, podLookupBurst)
	s.records.room = semaphore.NewWeighted(maxRecording)
	return s
}

// EndRefusedSessions ends the streams of callers that this member no longer serves.
func (s *Service) EndRefusedSessions() { s.hub.endIf(s.checkSession) }
