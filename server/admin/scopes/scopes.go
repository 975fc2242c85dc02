// Package scopes serves the admin calls for the scopes themselves (scopes.go, plan.go), and has the table of the calls
// that a scoped admin may make, each with its limits (calls.go). Package scope decides what lies within a scope.
package scopes

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/store/orphaned"
)

// A page of scopes is full at either limit.
const pageSize, pageBytes = 1000, 1 << 20

// Config is what a Service needs. All of it is required.
type Config struct {
	TrustDomain spiffeid.TrustDomain
	State       State
	Writes      *write.Path
	Now         func() time.Time
	Checks      func() checks.List
}

// State is the replicated state; package store documents the methods.
type State interface {
	Reader
	writer
	Stranded() (map[string]orphaned.Note, error)
	Entry(id string) (*identity.Entry, bool)
	Intention(id string) (*identity.Intention, bool)
}

type writer interface {
	CreateScope(ctx context.Context, s identity.Scope) (identity.Scope, error)
	UpdateScope(ctx context.Context, s identity.Scope, ifRevision uint64) (identity.Scope, error)
	DeleteScope(ctx context.Context, name string) error
}

// Reader reads the scopes, and the records that bear on one.
type Reader interface {
	Entries(after string, limit int) (page []*identity.Entry, next string)
	IntentionsOverlapping(from, to identity.Pattern, limit int) (rules []*identity.Intention, complete bool)
	SecretPoliciesOverlapping(prefix string, id identity.Pattern, limit int) (all []*secret.Policy, complete bool)
	ACMEAccounts() []identity.ACMEAccount

	Scope(name string) (*identity.Scope, bool)
	Scopes() []identity.Scope
	KubeClusters() []identity.KubeCluster
	RoleBindings() []identity.RoleBinding
	AllAdminEntries() []*identity.Entry
}

// Service serves the Scopes API.
type Service struct {
	adminv1.UnsafeScopesServer
	cfg Config
}

// New starts nothing.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// CreateScope creates a scope. Repeating the call is no error.
func (s *Service) CreateScope(ctx context.Context, req *adminv1.Scope) (*adminv1.Scope, error) {
	next, err := scope.Normalize(s.cfg.TrustDomain, FromWire(req))
	if err != nil {
		return nil, err
	}
	kept, _, err := write.Commit(ctx, s.cfg.Writes, s.Kind(s.cfg.State), nil, &next)
	if err != nil {
		return nil, fmt.Errorf("creating the scope: %w", err)
	}
	return s.describe(&kept), nil
}

// UpdateScope replaces a scope.
func (s *Service) UpdateScope(ctx context.Context, req *adminv1.Scope) (*adminv1.Scope, error) {
	next, err := scope.Normalize(s.cfg.TrustDomain, FromWire(req))
	if err != nil {
		return nil, err
	}
	old, err := s.find(ctx, next.Name)
	if err != nil {
		return nil, err
	}
	next.ManagedBy, next.Revision = cmp.Or(next.ManagedBy, old.ManagedBy), req.Revision // omitting the owner keeps it
	kept, warnings, err := write.Commit(ctx, s.cfg.Writes, s.Kind(s.cfg.State), old, &next)
	if err != nil {
		return nil, fmt.Errorf("updating the scope: %w", err)
	}
	out := s.describe(&kept)
	out.Warnings = warnings
	return out, nil
}

// DeleteScope deletes a scope, which ends the roles in it.
func (s *Service) DeleteScope(ctx context.Context, req *adminv1.ScopeRequest) (*adminv1.DeleteScopeResponse, error) {
	old, err := s.find(ctx, req.Name)
	if err != nil {
		return nil, err
	}
	_, warnings, err := write.Commit(ctx, s.cfg.Writes, s.Kind(s.cfg.State), old, nil)
	if err != nil {
		return nil, fmt.Errorf("deleting the scope: %w", err)
	}
	return &adminv1.DeleteScopeResponse{Warnings: warnings}, nil
}

// find returns the scope that a call changes.
func (s *Service) find(ctx context.Context, name string) (*identity.Scope, error) {
	old, err := write.Find(ctx, s.cfg.Writes, name, s.cfg.State.Scope)
	if old == nil {
		return nil, cmp.Or(err, notFound(name))
	}
	return old, nil
}

func notFound(name string) error {
	return fmt.Errorf("%w: scope %.100q. To list the scopes, run: `countersign scope list`", identity.ErrNotFound, name)
}

// GetScope returns a scope with its admins.
func (s *Service) GetScope(_ context.Context, req *adminv1.ScopeRequest) (*adminv1.Scope, error) {
	found, ok := s.cfg.State.Scope(req.Name)
	if !ok {
		return nil, notFound(req.Name)
	}
	return s.describe(found), nil
}

// ListScopes lists the scopes by name.
func (s *Service) ListScopes(_ context.Context, req *adminv1.ListScopesRequest) (*adminv1.ListScopesResponse, error) {
	out, size := &adminv1.ListScopesResponse{}, 0
	for _, found := range s.cfg.State.Scopes() {
		if found.Name <= req.PageToken {
			continue
		}
		if n := len(out.Scopes); n == pageSize || size > pageBytes {
			out.NextPageToken = out.Scopes[n-1].Name
			break
		}
		wire := ToWire(&found)
		out.Scopes, size = append(out.Scopes, wire), size+proto.Size(wire)
	}
	return out, nil
}

func (s *Service) describe(found *identity.Scope) *adminv1.Scope {
	out := ToWire(found)
	roles := grantsIn(s.cfg.State)
	out.Admins, _ = roles.adminsOf(found)
	var r effects.Report
	examine(&r, s.cfg.TrustDomain, s.cfg.State, roles, found, s.cfg.State.Scopes())
	out.Warnings = r.Texts()
	return out
}

// ToWire converts a scope.
func ToWire(s *identity.Scope) *adminv1.Scope {
	return &adminv1.Scope{
		Name: s.Name, Ids: texts[string](s.IDs), Selectors: texts[string](s.Selectors),
		Secrets: slices.Clone(s.Secrets), DnsNames: slices.Clone(s.DNSNames), ManagedBy: s.ManagedBy,
		Revision: s.Revision,
	}
}

// FromWire converts a scope, and checks nothing.
func FromWire(s *adminv1.Scope) identity.Scope {
	return identity.Scope{
		Name: s.Name, IDs: texts[identity.Pattern](s.Ids), Selectors: texts[identity.Selector](s.Selectors),
		Secrets: s.Secrets, DNSNames: s.DnsNames, ManagedBy: s.ManagedBy,
	}
}

func texts[To, From ~string](list []From) (out []To) {
	for _, s := range list {
		out = append(out, To(s))
	}
	return out
}
