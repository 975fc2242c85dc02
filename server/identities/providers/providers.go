// Package providers keeps the identity providers: OpenID Connect issuers whose tokens prove workloads. This file turns
// a token into selectors for package issuance, logins.go turns one into a person, admin.go serves the admin calls, and
// presets.go and platforms.go describe the platforms.
package providers

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/write"
)

// Config is what a Service needs. Every field is required.
type Config struct {
	TrustDomain spiffeid.TrustDomain
	Store       Store
	State       State
	Verifier    *kube.Verifier // the owner runs it
	Log         *slog.Logger
	Writes      *write.Path
}

// Store holds the providers. The rules of server.State apply.
type Store interface {
	Provider(name string) (*identity.Provider, bool)
	Providers() []identity.Provider
	// PutProvider must refuse a provider that overlaps another, and must set Since and Revision.
	PutProvider(ctx context.Context, p identity.Provider, replace bool) (identity.Provider, error)
	DeleteProvider(ctx context.Context, name string) error
	RoleBindings() []identity.RoleBinding
}

// State is the rest of the replicated state that this package reads.
type State interface {
	Agent(id string) (*identity.Agent, bool)
	Entries(after string, limit int) (page []*identity.Entry, next string)
	KubeClusters() []identity.KubeCluster
	Revision() uint64
}

// Service serves the Providers API, and verifies the providers' tokens.
type Service struct {
	adminv1.UnsafeProvidersServer
	cfg   Config
	loads atomic.Uint64 // how often the verifier got new providers

	mu      sync.Mutex
	loaded  []identity.Provider // what the verifier has
	checked uint64              // a revision of the state at which loaded was current
}

// New starts nothing.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// Load gives the verifier the state's providers, if they have changed.
func (s *Service) Load() {
	s.mu.Lock()
	defer s.mu.Unlock()
	revision := s.cfg.State.Revision()
	if revision == s.checked {
		return
	}
	all := s.cfg.Store.Providers()
	if !slices.EqualFunc(all, s.loaded, func(a, b identity.Provider) bool {
		return a.Name == b.Name && a.Revision == b.Revision
	}) {
		if err := s.cfg.Verifier.SetProviders(all); err != nil {
			s.cfg.Log.Error("an identity provider cannot be used as registered", "error", err)
		}
		s.loads.Add(1)
	}
	s.loaded, s.checked = all, revision
}

// Prove returns the sorted selectors that a provider's token proves, and the time by which everything that is issued
// for it must end. It returns neither selectors nor an error for a token that may be a pod's.
func (s *Service) Prove(ctx context.Context, token []byte) ([]identity.Selector, time.Time, error) {
	p, selectors, until, err := s.verify(ctx, token)
	if p == nil {
		return nil, time.Time{}, err
	}
	if err := authn.CheckProvided(s.cfg.TrustDomain, p, p.Since, selectors, s.cfg.State.Agent); err != nil {
		return nil, time.Time{}, err
	}
	return selectors, until, nil
}

// verify is Prove without the check for a ban. The provider is nil after an error, and for a token that may be a pod's.
func (s *Service) verify(ctx context.Context,
	token []byte) (*identity.Provider, []identity.Selector, time.Time, error) {
	before := s.loads.Load()
	got, err := s.cfg.Verifier.VerifyProvided(ctx, token)
	// Reads show a change before watchers hear of it. Neither a refusal nor an old key may come from that gap.
	if err != nil || got != nil && !s.current(got.Provider) {
		if s.Load(); s.loads.Load() != before {
			got, err = s.cfg.Verifier.VerifyProvided(ctx, token)
		}
	}
	if err != nil {
		return nil, nil, time.Time{}, refusal(err)
	}
	if got == nil {
		return nil, nil, time.Time{}, nil
	}
	return got.Provider, got.Selectors, got.ExpiresAt.Add(got.Provider.Outlive), nil
}

// refusal gives the verifier's error its reason for the metrics, and keeps its details from the caller.
func refusal(err error) error {
	switch {
	case errors.Is(err, identity.ErrWrongTime):
		err = identity.RefusedTokenTime.Mark(err)
	case errors.Is(err, identity.ErrUnauthenticated), errors.Is(err, identity.ErrInvalid):
		err = identity.RefusedToken.Mark(err)
	}
	return rpc.Withhold(fmt.Errorf("verifying the token: %w", err), "verifying the token: "+kube.Reason(err))
}

func (s *Service) current(p *identity.Provider) bool {
	now, ok := s.cfg.Store.Provider(p.Name)
	return ok && now.Revision == p.Revision
}

// CheckWorkload refuses selectors from Prove if their registration has ended, or if their cloud instance is banned.
func (s *Service) CheckWorkload(sel []identity.Selector) error {
	name, since := identity.ProviderOf(sel)
	p, _ := s.cfg.Store.Provider(name)
	return authn.CheckProvided(s.cfg.TrustDomain, p, since, sel, s.cfg.State.Agent)
}
