package store_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/storetest"
)

func wantErr(t *testing.T, what string, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("%s: got %v, want %v", what, err, want)
	}
}

// TestInstanceKeepsItsKey covers two members that each admit another process of one instance at the same time.
func TestInstanceKeepsItsKey(t *testing.T) {
	s := storetest.New(t, spiffeid.RequireTrustDomainFromString("example.org"), 3)
	withNewKey := func() identity.Agent {
		key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		s.Must(err)
		public, err := identity.LastingKey(&key.PublicKey)
		s.Must(err)
		return identity.Agent{
			ID: "spiffe://example.org/countersign/agent/aws/1/r/i-1", Kind: "aws", Provider: "aws", ProviderSince: 7,
			Key: public, Name: "web-1", Address: "192.0.2.1",
		}
	}
	put := func(a identity.Agent) error { _, err := s.PutAgent(t.Context(), a); return err }
	first, second, keyless := withNewKey(), withNewKey(), withNewKey()
	keyless.Key = nil
	wantErr(t, "at level 3", put(first), identity.ErrPrecondition)
	s.Must(s.SetLevel(t.Context(), 4))
	wantErr(t, "without a key", put(keyless), identity.ErrInvalid)
	s.Must(put(first))
	s.Install(func(*storetest.Snapshot) {}) // the record passes through a snapshot
	wantErr(t, "another key", put(second), identity.ErrExists)
	s.Must(put(first))
	s.Must(s.EvictAgent(t.Context(), first.ID))
	s.Must(put(second))
	wantErr(t, "the old key", put(first), identity.ErrExists)
}

// An SVID names its agent's generation, so admitting a provider's agents again revives none.
func TestProviderThatStopsAdmittingAgentsEndsTheirGeneration(t *testing.T) {
	s, ctx := storetest.New(t, spiffeid.RequireTrustDomainFromString("example.org"), 5), t.Context()
	p, err := s.PutProvider(ctx, identity.Provider{
		Name: "aws", Preset: "aws", Issuer: "https://aws.example.org", Audience: "a", Agents: true,
	}, false)
	s.Must(err)
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	s.Must(err)
	public, err := identity.LastingKey(&key.PublicKey)
	s.Must(err)
	was, err := s.PutAgent(ctx, identity.Agent{
		ID: "spiffe://example.org/countersign/agent/aws/1/r/i-1", Kind: "aws", Provider: p.Name, ProviderSince: p.Since,
		Key: public,
	})
	s.Must(err)
	for _, admits := range []bool{true, false} {
		p.Agents, p.ManagedBy = admits, "git"
		_, err = s.PutProvider(ctx, p, true)
		s.Must(err)
		if a, _ := s.Agent(was.ID); (a.Generation == was.Generation) != admits {
			t.Errorf("admits agents: %t; generation %d became %d", admits, was.Generation, a.Generation)
		}
	}
}

func TestRevokeJoinToken(t *testing.T) {
	s, ctx, now := storetest.New(t, spiffeid.RequireTrustDomainFromString("example.org"), 3), t.Context(), time.Now()
	token := func(id, name string) identity.JoinToken {
		hash := sha256.Sum256([]byte(id))
		return identity.JoinToken{
			ID: id, Name: name, Hash: hash[:], Purpose: identity.JoinServer, ExpiresAt: now.Add(time.Hour),
		}
	}
	revoke := func(id string) error { _, err := s.RevokeJoinToken(ctx, now, id); return err }
	use := func(id string) error {
		_, err := s.UseJoinToken(ctx, now, token(id, "").Hash, identity.JoinServer)
		return err
	}
	s.Must(s.CreateJoinToken(ctx, token("a", "")))
	wantErr(t, "a name at level 3", s.CreateJoinToken(ctx, token("b", "web")), identity.ErrPrecondition)
	wantErr(t, "revoking at level 3", revoke("a"), identity.ErrPrecondition)
	s.Must(s.SetLevel(ctx, 4))
	s.Must(s.CreateJoinToken(ctx, token("b", "web")))
	s.Must(s.CreateJoinToken(ctx, token("c", "")))
	s.Must(revoke("a"))
	s.Must(revoke("a"))
	s.Install(func(*storetest.Snapshot) {})
	wantErr(t, "using a revoked token", use("a"), identity.ErrUnauthenticated)
	s.Must(use("b"))
	wantErr(t, "revoking a used token", revoke("b"), identity.ErrPrecondition)
	wantErr(t, "an unknown token", revoke("d"), identity.ErrNotFound)
	wantErr(t, "no ID", revoke(""), identity.ErrNotFound)

	listed := ""
	for after, more := "", true; more; more = after != "" {
		page, next, err := s.JoinTokens(after, 2)
		s.Must(err)
		for _, j := range page {
			listed += fmt.Sprintf("%s:%s:%t ", j.ID, j.Name, j.RevokedAt.IsZero())
		}
		after = next
	}
	if listed != "a::false b:web:true c::true " {
		t.Errorf("listed %q", listed)
	}
	s.Must(s.Sweep(ctx, now.Add(26*time.Hour)))
	if page, _, err := s.JoinTokens("", 0); err != nil || len(page) > 0 {
		t.Errorf("after the sweep: %v, %v", page, err)
	}
}

// A member of 0.11.0 would ignore the field, and keep the old agent.
func TestReplacingTokenNeedsLevel11(t *testing.T) {
	s := storetest.New(t, spiffeid.RequireTrustDomainFromString("example.org"), 10)
	token := identity.JoinToken{
		ID: "t", Hash: make([]byte, 32), Purpose: identity.JoinAgent, ExpiresAt: time.Now().Add(time.Hour),
		Replaces: "spiffe://example.org/countersign/agent/join/old",
	}
	if err := s.CreateJoinToken(t.Context(), token); !errors.Is(err, identity.ErrPrecondition) {
		t.Errorf("at level 10: %v, want a refusal", err)
	}
	s.Must(s.SetLevel(t.Context(), 11))
	s.Must(s.CreateJoinToken(t.Context(), token))
}
