package authority

import (
	"context"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

// namedSite returns a downstream cluster that has no JWT keys of its main cluster, as after a long disconnection.
func namedSite(t *testing.T) *site {
	s := newSite(t)
	s.up.Name = "countersign:main"
	s.renewNow()
	return s
}

// revokeFirstRoot has the main cluster finish a rotation with a taint while the downstream cluster is away.
func (s *site) revokeFirstRoot(routine bool) {
	s.up.Rotate(s.T)
	above := &identity.Above{
		Foreign: identity.Foreign{X509: [][]byte{s.up.Root.Raw}}, Sequence: 9,
		Compromised: [][]byte{distrust.Hash(s.root.RawSubjectPublicKeyInfo)},
	}
	if routine {
		above.RoutineKeys = above.Compromised
	}
	s.loop.receive(above, nil)
	s.run(30 * time.Second)
}

func TestFormerDownstreamClusterBansAStolenRoot(t *testing.T) {
	for _, routine := range []bool{true, false} {
		s := namedSite(t)
		s.revokeFirstRoot(routine)
		s.up.Name = "disk:ca.pem"
		s.switchRoot()
		if s.srv.belowCluster() {
			t.Fatal("the cluster counts as downstream after its move, want it below a company's CA")
		}
		if got := slices.Contains(s.srv.rejectedPins(), pinOf(s.root.Raw)); got == routine {
			t.Errorf("routine = %t: the main cluster's first root is banned = %t, want %t", routine, got, !routine)
		}

		s.srv.cfg.Compromised = new(distrust.List) // a new member leads
		s.companyReports(s.up.Root.Raw, s.root.Raw)
		if s.trustsFirstRoot() || !contains(s.srv.bans().ForProxies(s.State.Bundle().X509), s.root.Raw) {
			t.Error("the key that the main cluster revoked is accepted, want members and proxies to reject it")
		}

		stolen := servertest.NewUpstream(t)
		stolen.Root, stolen.Key, stolen.Now = s.up.Root, s.up.Key, s.up.Now
		s.replaceRoot()
		s.taintNow(x509Kind)
		s.wantReturn(stolen, false)
	}
}

func TestClusterIsDownstreamUntilItsUpstreamIsRemoved(t *testing.T) {
	for _, rotated := range []bool{false, true} {
		s := namedSite(t)
		if rotated {
			s.revokeFirstRoot(true)
			s.loop.up = overlappingUpstream{s.up, s.root.Raw}
			s.renewNow()
		}
		s.publish()
		s.State.Must(s.State.Sweep(t.Context(), s.Now.Add(2*upstreamKeyLife)))
		if keys := len(s.srv.upstreamBundle().JWT); keys > 0 || !s.srv.belowCluster() {
			t.Errorf("rotated = %t: got %d JWT keys, want a downstream cluster without any", rotated, keys)
		}

		ctx, cancel := context.WithCancel(t.Context())
		s.srv.cfg.State = cancelAfterPut{s.srv.cfg.State, cancel}
		s.loop.forgetUpstream(ctx)
		if s.srv.belowCluster() {
			t.Errorf("rotated = %t: the cluster is downstream without ca.upstream, want it detached", rotated)
		}
	}
}
