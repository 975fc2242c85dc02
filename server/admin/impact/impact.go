// Package impact tells a diff or a dry run which identities, calls and secrets are in use, and would be cut by a
// change.
//
// It remembers nothing itself, and has no rules of its own. It works out which uses the change can reach (reach.go),
// and asks all members for those (ask.go), which answer from their agents' reports and package recentuse (answer.go).
// It then decides each use before and after the change, with the code that decides for issuance (identities.go), for
// proxies (calls.go) and for secrets (secrets.go).
//
// The answer is advice. It depends on what runs at the moment, and on what agents report, so it never refuses a change.
package impact

import (
	"context"
	"slices"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/server/checks/recentuse"
)

// Config is what a Service needs. All of it is required.
type Config struct {
	peers.Self
	Cluster peers.Asked
	State   State
	Worked  *recentuse.Memory
	// Workloads must return the selectors of each of this member's live workloads that has all selectors of a list.
	Workloads func(lists [][]identity.Selector) [][]identity.Selector
	// HeldSecrets must return what the agents of this member report that their workloads hold now.
	HeldSecrets func() []*nodev1.HeldSecret
	// IssuerFor returns an Issuer that decides by the records of a view.
	IssuerFor func(*view.View) Issuer
}

// State is what a Service reads beside a view; package store documents the methods.
type State interface {
	FactsMatter(sel []identity.Selector) bool
	Interests() map[string]identity.Interest
}

// Issuer decides what a workload is entitled to. *issuance.Service implements it.
type Issuer interface {
	// KnownFacts must add a pod's cached labels and owner, or return false. It must not block.
	KnownFacts(sel []identity.Selector) (all []identity.Selector, known bool)
	// Rehearse must decide as issuance does, with the default ID first, and record nothing.
	Rehearse(sel []identity.Selector) (ids []string, err error)
}

// Service previews changes, and answers the other members.
type Service struct {
	memberv1.UnsafeInUseServer
	cfg Config
}

// New starts nothing.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// assessment is the state of one call of Assess.
type assessment struct {
	*Service
	now           time.Time
	before, after side
	report        *report

	losses map[string]*loss // by SPIFFE ID; see lossOf
	kept   map[string]bool  // the IDs that one of the examined workloads keeps
}

// side is the state before or after the change.
type side struct {
	*view.View
	issuer   Issuer
	policies *secret.Policies // see allows
}

// Assess says what the changes of a view would cut, as far as the caller may see it. It returns nil if they can take
// nothing from a workload. The view must have only changes that the caller may see, because the answer would otherwise
// tell it about the records and workloads of other scopes.
func (s *Service) Assess(ctx context.Context, v *view.View) *adminv1.InUse {
	now := s.cfg.Now()
	reached := reachOf(v, now)
	if reached.isEmpty() {
		return nil
	}

	ctx = skipmembers.Ensure(ctx) // so that both questions together wait only once for a member that is down
	scopes, _ := scope.From(ctx)
	present, future := view.New(v.Before), withoutProviderUpdates(v)
	a := &assessment{
		Service: s, now: now, report: newReport(scopes, now),
		before: side{View: present, issuer: s.cfg.IssuerFor(present)},
		after:  side{View: future, issuer: s.cfg.IssuerFor(future)},
		losses: map[string]*loss{}, kept: map[string]bool{},
	}

	// The identities come first, because a workload that loses one also loses what it does with it.
	a.judgeWorkloads(ctx, reached.workloads)
	for id := range a.losses {
		reached.addID(id)
	}
	calls, secrets := a.fetchUses(ctx, reached)
	a.judgeCalls(ctx, calls)
	a.judgeSecrets(ctx, secrets)

	if ctx.Err() != nil {
		a.report.addGap("some uses, because the request timed out")
	}
	return a.report.result()
}

// withoutProviderUpdates leaves updated identity providers as they are stored. A workload's attestation names the
// registration of its provider by a number that only the store assigns, so none would fit the planned record.
func withoutProviderUpdates(v *view.View) *view.View {
	return view.New(v.Before, slices.DeleteFunc(slices.Clone(v.Changes), func(c view.Change) bool {
		old, next, _ := view.As[identity.Provider](c)
		return old != nil && next != nil
	})...)
}
