package authority

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/roottest"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/store/storetest"
)

func TestSiteFollowsASecondLostRoot(t *testing.T) {
	for name, c := range map[string]struct {
		change  func(*identity.Rotation)
		follows bool
	}{
		"at once":                     {func(*identity.Rotation) {}, true},
		"after a promised revocation": {func(r *identity.Rotation) { r.UseDeadline = time.Hour }, false},
		"after an emergency rotation": {func(r *identity.Rotation) { r.Compromised = true }, false},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSite(t)
			agent, first := s.connect(s.Node("a")), s.Active(x509Kind)
			run := func(oldSVIDs uint32) {
				for range 30 {
					s.says(agent, used(first.ID, oldSVIDs, time.Time{}))
					s.run(time.Second)
				}
			}
			follows := func() bool {
				active := s.Active(x509Kind)
				return contains(s.srv.upstreamBundle().X509, active.Anchor())
			}
			s.up.Rotate(t)
			s.publish()
			run(1)
			s.at(x509Kind, identity.RotationRevoke)
			r := s.rotation(x509Kind)
			c.change(&r)
			_, err := s.srv.putRotation(t.Context(), r, r.Revision)
			s.State.Must(err)

			s.up.Rotate(t)
			s.publish()
			run(1)
			if got := follows(); got != c.follows {
				t.Errorf("signs below the third root = %t, want %t", got, c.follows)
			}
			if !s.trustsFirstRoot() {
				t.Error("the first root is gone, want it trusted while its SVIDs are in use")
			}
			run(0)
			if roots := len(s.State.Bundle().X509); roots != 1 || !follows() {
				t.Errorf("got %d roots and follows = %t, want only the third root", roots, follows())
			}
		})
	}
}

// Calls between the clusters fail until the downstream cluster signs below the new root.
func TestALostRootIsReplacedWithoutWaitingForKubelets(t *testing.T) {
	for _, hasACMEHost := range []bool{false, true} {
		s := newSite(t)
		s.kubeletsNeed(8*time.Minute, nil)
		s.account(time.Hour, hasACMEHost)
		first := s.Active(x509Kind)

		// The kubelets get their time while the root is trusted, and in a move to another upstream.
		s.publish()
		next := &identity.Authority{Kind: x509Kind, Cert: []byte("another root"), Upstream: first.Upstream}
		waitsFor(t, s.srv.mountGate(next, nil), "publishing=")
		s.up.Rotate(t)
		s.publish()
		next.Upstream = "countersign:another"
		waitsFor(t, s.srv.mountGate(next, nil), "publishing=")

		for range 30 {
			s.run(time.Second)
		}
		if waits := s.Active(x509Kind).ID == first.ID; waits != hasACMEHost {
			t.Errorf("with an ACME host: %t, the first authority still signs: %t", hasACMEHost, waits)
		}
	}
}

func TestExtendedRootIsRenewedButNotLost(t *testing.T) {
	for lost, reissue := range map[bool]func(roottest.Root, testing.TB) roottest.Root{
		false: roottest.Root.Extended, true: roottest.Root.Renamed,
	} {
		s := newSite(t)
		agent, first := s.connect(s.Node("a")), s.Active(x509Kind)
		s.srv.cfg.RootSettle = time.Second
		s.up.Root = reissue(roottest.Root{Certificate: s.root, Key: s.up.Key}, t).Certificate
		s.publish()
		if !contains(s.State.Bundle().X509, s.up.Root.Raw) {
			t.Errorf("lost = %t: the bundle lacks the new certificate, want it included", lost)
		}
		if got := s.srv.hasLostRoot(&first); got != lost {
			t.Errorf("hasLostRoot = %t, want %t", got, lost)
		}
		for range 30 {
			s.says(agent, used(first.ID, 1, time.Time{}))
			s.run(time.Second)
		}
		active := s.Active(x509Kind)
		if !slices.Equal(active.Anchor(), s.up.Root.Raw) {
			t.Errorf("lost = %t: the active authority is below the old certificate, want it renewed", lost)
		}
		old, _ := s.srv.findAuthority(x509Kind, first.ID, "")
		if r := s.srv.replacement(old, &active); r.Tainted != lost || r.RootStays == lost {
			t.Errorf("Tainted = %t and RootStays = %t, want %t and %t", r.Tainted, r.RootStays, lost, !lost)
		}
		x := &checks.Report{Now: s.Now}
		s.srv.examineGivenUpRoots(x)
		if reported := len(x.Findings) > 0; reported != lost {
			t.Errorf("lost = %t: got the findings %v, want one only for a lost root", lost, x.Findings)
		}
	}
}

func TestCheckSaysWhoRevokesALeftOverAuthority(t *testing.T) {
	s := newSite(t)
	agent, first, key := s.connect(s.Node("a")), s.Active(x509Kind), s.up.Key
	follow := func(want ...string) {
		t.Helper()
		s.publish()
		for range 30 {
			s.says(agent, used(first.ID, 1, time.Time{}))
			s.run(time.Second)
		}
		x := &checks.Report{Now: s.Now}
		s.srv.ExamineAuthorities(t.Context(), x)
		var got []string
		for _, f := range x.Findings {
			if strings.Contains(f.Where, first.ID) {
				got = append(got, f.Severity)
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("got the findings %v, want the severities %v for authority %s", x.Findings, want, first.ID)
		}
	}
	s.up.Rotate(t)
	follow() // its rotation revokes it
	s.up.Rotate(t)
	follow(checks.Notice) // the leader does
	s.up.Root, s.up.Key = s.root, key
	follow(checks.Warning) // its root is back, so an operator must
}

func TestNewLeaderAcceptsARestoredRootUnlessItWasStolen(t *testing.T) {
	for _, stolen := range []bool{false, true} {
		s := newSite(t)
		agent, key := s.connect(s.Node("a")), s.up.Key
		follow := func() {
			s.publish()
			for range 30 {
				s.says(agent)
				s.run(time.Second)
			}
		}
		for range 2 {
			s.up.Rotate(t)
			follow()
		}
		if stolen {
			s.tell(nil, [][]byte{distrust.Hash(s.root.RawSubjectPublicKeyInfo)})
			s.run(time.Second)
		}
		s.srv.cfg.Compromised = new(distrust.List)
		s.loop = s.srv.newUpstreamLoop()
		s.up.Root, s.up.Key = s.root, key
		follow()
		active := s.Active(x509Kind)
		if got := slices.Equal(active.Anchor(), s.root.Raw); got == stolen {
			t.Errorf("stolen = %t: signs below the restored root = %t, want %t", stolen, got, !stolen)
		}
		if got := len(s.srv.upstreamBundle().RevokedKeys) > 0; got != stolen {
			t.Errorf("the state has a revoked key = %t, want %t", got, stolen)
		}
	}
}

func TestStoreChecksRevokedKeys(t *testing.T) {
	const level = 7 // which has added the field
	hash := distrust.Hash([]byte("stolen"))
	for name, row := range map[string]struct {
		level  uint32
		source string
		hash   []byte
		valid  bool
	}{
		"from the upstream":         {level, identity.SourceUpstream, hash, true},
		"below the level":           {level - 1, identity.SourceUpstream, hash, false},
		"from a downstream cluster": {level, "spiffe://example.org/site", hash, false},
		"truncated":                 {level, identity.SourceUpstream, hash[1:], false},
	} {
		state := storetest.New(t, spiffeid.RequireTrustDomainFromString("example.org"), row.level)
		err := state.PutForeign(t.Context(), identity.Foreign{Source: row.source, RevokedKeys: [][]byte{row.hash}})
		if (err == nil) != row.valid {
			t.Errorf("%s: got the error %v, want it accepted: %t", name, err, row.valid)
		}
	}
}
