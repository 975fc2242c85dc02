// Package migration keeps this cluster and a SPIRE server of the same trust domain trusting each other's workloads
// while nodes move. The leader copies SPIRE's keys into the replicated record and appends ours to SPIRE's bundle
// (sync.go, keys.go). Any member serves operators (admin.go, status.go). spire.go is the client of SPIRE's API.
//
// docs/dev/MIGRATION.md has the design.
package migration

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/state"
)

// Store is state.Reader with what else this package needs. The rules of server.State apply.
type Store interface {
	state.Reader
	// PutMigration must fail with identity.ErrPrecondition unless m.Revision is that of the stored record.
	PutMigration(ctx context.Context, m identity.Migration) error
}

// Config is what a Service needs. All fields are required.
type Config struct {
	peers.Self
	Store Store
	CA    *ca.CA
	// Record must make the events durable before it returns.
	Record func(context.Context, ...audit.Event) error
	// KnownTime must fail unless the time is certain enough for a step that cannot be undone.
	KnownTime func(context.Context) (time.Time, error)
	// Agents returns this cluster's agents that are on record and not banned.
	Agents func() []identity.Agent
	// Census asks all members about their connected agents, and about what they signed under an authority.
	Census func(ctx context.Context, kind identity.AuthorityKind, authority string) presence.Result
	// ACME returns the accounts whose clients hold valid certificates under an authority, and the members that did not
	// answer, or have started since the census.
	ACME func(ctx context.Context, authority string, census time.Time) ([]livesvids.AccountUse, []string)
}

// Service serves the Migrations API, and runs the leader's loop.
type Service struct {
	adminv1.UnsafeMigrationsServer
	cfg         Config
	wake        retry.Signal
	examineTime time.Duration // how long countersign check waits for SPIRE

	mu        sync.Mutex
	svid      *tls.Certificate // with which this member calls SPIRE
	authority string           // that svid is under
	renewAt   time.Time
	trouble   string // why the leader's last round failed; empty on other members
}

// New starts nothing.
func New(cfg Config) *Service {
	return &Service{cfg: cfg, wake: retry.NewSignal(), examineTime: 3 * time.Second}
}

// Wake tells the leader's loop that the bundle or the migration has changed.
func (s *Service) Wake() {
	s.wake.Notify()
}

// ownID is the ID that SPIRE must know as an admin.
func (s *Service) ownID() spiffeid.ID {
	return spiffeid.RequireFromPath(s.cfg.TrustDomain, identity.MigrationPath)
}

// credential returns this member's SVID for SPIRE, which exists only in memory. One under an earlier authority stays in
// use while SPIRE lacks the active one's root, because only that SVID can append it.
func (s *Service) credential(ctx context.Context, m *identity.Migration) (*tls.Certificate, error) {
	s.mu.Lock()
	svid, authority, renewAt := s.svid, s.authority, s.renewAt
	s.mu.Unlock()
	now, active := s.cfg.Now(), s.active(identity.AuthorityX509)
	if svid != nil && now.Before(renewAt) && (authority == active.ID || lacks(m, active)) {
		return svid, nil
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("making a key for SPIRE: %w", err)
	}
	p, err := s.cfg.CA.PrepareX509(identity.Issuance{ID: s.ownID(), PublicKey: key.Public()})
	if err != nil {
		return nil, err
	}
	if err := s.cfg.Record(ctx, audit.Event{
		Action: audit.MigrationSVID, Outcome: audit.OK, Subjects: []string{s.ownID().String()},
		Serial: p.Serial(), NotAfter: p.NotAfter(),
	}); err != nil {
		return nil, err
	}
	issued, err := p.Issue()
	if err != nil {
		return nil, err
	}
	svid = &tls.Certificate{Certificate: issued.Chain, PrivateKey: key}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.svid, s.authority, s.renewAt = svid, p.Authority(), now.Add(issued.NotAfter.Sub(now)/2)
	return svid, nil
}

// put records and stores a changed migration.
func (s *Service) put(ctx context.Context, m *identity.Migration) error {
	var roots, kids, given []string
	for _, r := range m.Roots {
		roots = append(roots, identity.KeyDigest(r.Cert))
	}
	for _, k := range m.JWT {
		kids = append(kids, k.ID)
	}
	for _, k := range m.Given {
		given = append(given, k.ID)
	}
	if err := s.cfg.Record(ctx, audit.Event{
		Action: audit.MigrationChange, Outcome: audit.Attempted, Subjects: []string{m.Address},
		Details: audit.Details{
			{Key: "phase", Value: string(m.Phase)}, {Key: "x509_sha256", Value: strings.Join(roots, " ")},
			{Key: "jwt_kids", Value: strings.Join(kids, " ")}, {Key: "given", Value: strings.Join(given, " ")},
		},
	}); err != nil {
		return err
	}
	if err := s.cfg.Store.PutMigration(ctx, *m); err != nil {
		return fmt.Errorf("storing the migration: %w", err)
	}
	return nil
}
