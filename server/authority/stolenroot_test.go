package authority

import (
	"context"
	"crypto/x509"
	"errors"
	"testing"
	"time"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/roottest"
	"countersign.io/countersign/server/servertest"
)

// overlappingUpstream returns its previous root with each authority, as a cluster does during a rotation.
type overlappingUpstream struct {
	*servertest.Upstream
	previous []byte
}

func (u overlappingUpstream) Sign(ctx context.Context, req *x509.CertificateRequest,
	ttl time.Duration) ([]byte, [][]byte, [][]byte, error) {
	cert, chain, roots, err := u.Upstream.Sign(ctx, req, ttl)
	return cert, chain, append(roots, u.previous), err
}

// afterTheft returns a site that has left a stolen root, and whose upstream signs with that root again.
func afterTheft(t *testing.T) *site {
	s := newSite(t)
	key := s.up.Key
	s.up.Rotate(t)
	s.loop.up = overlappingUpstream{s.up, s.root.Raw}
	s.retire(true)
	s.run(30 * time.Second)
	s.tell(nil, [][]byte{distrust.Hash(s.root.RawSubjectPublicKeyInfo)})
	s.run(30 * time.Second)
	if listed := contains(s.Active(x509Kind).Roots, s.root.Raw); !listed || s.trustsFirstRoot() {
		t.Fatalf("the stolen root is listed: %t, and trusted: %t; want it only listed", listed, s.trustsFirstRoot())
	}
	s.loop.up = s.up
	s.up.Root, s.up.Key = s.root, key
	return s
}

func TestRestoredBundleDoesNotBringBackAStolenRoot(t *testing.T) {
	s := afterTheft(t)
	s.tell(nil, nil)
	s.loop.storePending(t.Context())
	if s.trustsFirstRoot() {
		t.Error("the bundle has the stolen root, want it left out")
	}
	s.up.Rotate(t)
	s.tell(nil, nil)
	s.loop.storePending(t.Context())
	if got := contains(s.State.Bundle().X509, s.up.Root.Raw); !got || s.trustsFirstRoot() {
		t.Errorf("the bundle has the next root: %t, and the stolen one: %t; want only the next", got,
			s.trustsFirstRoot())
	}
}

func TestNoAuthorityIsPreparedBelowAStolenRoot(t *testing.T) {
	s := afterTheft(t)
	active, _ := s.srv.findAuthority(x509Kind, "", identity.AuthorityActive)
	if err := s.loop.renew(t.Context(), active, false); !errors.Is(err, errUpstreamRevoked) || s.trustsFirstRoot() {
		t.Errorf("got the error %v, and the stolen root is trusted: %t; want it rejected", err, s.trustsFirstRoot())
	}
	s.up.Rotate(t)
	if err := s.loop.renew(t.Context(), active, false); err != nil {
		t.Errorf("below the next root: got %v, want no error", err)
	}
}

// cancelAfterPut ends a retry loop after its first write.
type cancelAfterPut struct {
	State
	cancel context.CancelFunc
}

func (s cancelAfterPut) PutForeign(ctx context.Context, f identity.Foreign) error {
	defer s.cancel()
	return s.State.PutForeign(ctx, f)
}

func TestLeavingTheUpstreamDoesNotBringBackAStolenRoot(t *testing.T) {
	for wantRoots, s := range []*site{newSite(t), afterTheft(t)} {
		before := s.trustsFirstRoot()
		ctx, cancel := context.WithCancel(t.Context())
		s.srv.cfg.State = cancelAfterPut{s.srv.cfg.State, cancel}
		s.loop.forgetUpstream(ctx)
		if got := len(s.srv.upstreamBundle().X509); got != wantRoots || s.trustsFirstRoot() != before {
			t.Errorf("got %d stored roots, and the first root is trusted: %t; want %d and %t",
				got, s.trustsFirstRoot(), wantRoots, before)
		}
	}
}

func TestExtendedRootDoesNotDelayLeavingTheUpstream(t *testing.T) {
	s := newSite(t)
	s.up.Root = roottest.Root{Certificate: s.root, Key: s.up.Key}.Extended(t).Certificate
	s.loop.up = overlappingUpstream{s.up, s.root.Raw}
	s.publish()
	s.begin(x509Kind, func(r *identity.Rotation) {
		r.Taint, r.AckDeadline, r.UseDeadline = true, time.Second, time.Second
	})
	s.run(30 * time.Second)
	if listed := contains(s.Active(x509Kind).Roots, s.root.Raw); !listed || s.trustsFirstRoot() {
		t.Fatalf("the old certificate is listed: %t, and trusted: %t; want it only listed", listed, s.trustsFirstRoot())
	}
	if got := s.srv.rootsToKeep(); len(got) > 0 {
		t.Errorf("got %d roots to keep, want none", len(got))
	}
}
