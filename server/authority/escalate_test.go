package authority

import (
	"crypto/x509"
	"encoding/hex"
	"testing"
	"time"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

// site is a downstream cluster. The test takes the steps of both of the leader's loops.
type site struct {
	*rotor
	up   *servertest.Upstream
	loop *upstreamLoop
	root *x509.Certificate // the upstream's first
}

func newSite(t *testing.T) *site {
	s := &site{rotor: &rotor{Member: servertest.NewMember(t)}, up: servertest.NewUpstream(t)}
	s.Now = time.Now()
	s.build(func(c *Config) {
		c.Upstream, c.Compromised, c.Rotating = s.up, new(distrust.List), Rotating{Enabled: true}
	})
	s.up.Now, s.root = s.Self.Now, s.up.Root
	s.loop = s.srv.newUpstreamLoop()
	s.tell(nil, nil)
	s.run(time.Second)
	return s
}

// tell delivers the upstream's bundle, with the first root unless that is compromised.
func (s *site) tell(ending []identity.Ending, compromised [][]byte) {
	roots := [][]byte{s.up.Root.Raw}
	if compromised == nil && s.root != s.up.Root {
		roots = append(roots, s.root.Raw)
	}
	s.loop.receive(&identity.Above{
		Foreign: identity.Foreign{X509: roots}, Sequence: s.loop.awaited + 1, Ending: ending, Compromised: compromised,
	}, nil)
}

func (s *site) retire(tainted bool) {
	s.tell([]identity.Ending{{ID: hex.EncodeToString(s.root.SubjectKeyId), Tainted: tainted}}, nil)
}

func (s *site) run(d time.Duration) {
	for end := s.Now.Add(d); s.Now.Before(end); s.Now = s.Now.Add(time.Second) {
		s.loop.step(s.T.Context())
		s.led(x509Kind)
	}
}

func (s *site) trustsFirstRoot() bool { return contains(s.State.Bundle().X509, s.root.Raw) }

func TestTaintAboveEscalates(t *testing.T) {
	soon := func(r *identity.Rotation) { r.AckDeadline = time.Second }
	for name, before := range map[string]func(*site){
		"at rest": func(s *site) { s.up.Rotate(s.T) },
		"following the retirement": func(s *site) {
			s.up.Rotate(s.T)
			s.retire(false)
			s.run(5 * time.Second)
			s.at(x509Kind, identity.RotationActivate)
		},
		"with a prepared authority below the same root": func(s *site) {
			s.begin(x509Kind)
			s.run(5 * time.Second)
			s.at(x509Kind, identity.RotationActivate)
			s.up.Rotate(s.T)
		},
		"with two authorities below the same root": func(s *site) {
			s.begin(x509Kind, soon)
			s.run(5 * time.Second)
			s.at(x509Kind, identity.RotationRevoke)
			s.up.Rotate(s.T)
		},
		"waiting to revoke": func(s *site) {
			s.up.Rotate(s.T)
			s.tell(nil, nil)
			s.begin(x509Kind, soon)
			s.run(5 * time.Second)
			s.at(x509Kind, identity.RotationRevoke)
		},
		"with an authority that no rotation revokes": func(s *site) {
			s.up.Rotate(s.T)
			s.tell(nil, nil)
			s.begin(x509Kind, soon)
			s.run(5 * time.Second)
			s.State.Must(s.srv.enterPhase(s.T.Context(), s.rotation(x509Kind), identity.RotationDone))
		},
		"backing off": func(s *site) {
			s.up.Rotate(s.T)
			s.loop.earlyRenewalAt = s.clock.Steady().Add(time.Hour)
		},
	} {
		for _, link := range []string{"connected", "away"} {
			t.Run(name+", "+link, func(t *testing.T) {
				s := newSite(t)
				s.Node("off")
				before(s)
				limit := 30 * time.Second
				if link == "connected" {
					s.retire(true)
					s.run(limit)
					if a := s.Active(x509Kind); !contains(a.Roots[:1], s.up.Root.Raw) || !s.trustsFirstRoot() {
						t.Fatal("after the taint, want the new root to sign and the old one to be trusted")
					}
					limit = 2 * time.Second
				}
				s.tell(nil, [][]byte{distrust.Hash(s.root.RawSubjectPublicKeyInfo)})
				s.run(limit)
				if s.trustsFirstRoot() {
					t.Fatalf("the revoked root is still trusted; the rotation is %+v", s.rotation(x509Kind))
				}
				revision := s.State.Revision()
				s.run(5 * time.Second)
				if s.State.Revision() != revision {
					t.Error("the leader goes on writing")
				}
			})
		}
	}
}

func TestOtherTaintsDoNotEscalate(t *testing.T) {
	s := newSite(t)
	s.Node("off")
	s.up.Rotate(t)
	s.srv.cfg.Compromised.Add(distrust.Hash([]byte("another key")))
	s.tell([]identity.Ending{{ID: hex.EncodeToString(s.root.SubjectKeyId)}, {ID: "other", Tainted: true}}, nil)
	s.run(time.Minute)
	s.at(x509Kind, identity.RotationActivate)
}

func TestTaintAtAnyDepth(t *testing.T) {
	s := newSite(t)
	certs := []*x509.Certificate{s.root, servertest.NewUpstream(t).Root, servertest.NewUpstream(t).Root}
	a := identity.Authority{
		State: identity.AuthorityActive, Roots: [][]byte{certs[0].Raw}, Chain: [][]byte{certs[2].Raw, certs[1].Raw},
	}
	for depth, c := range certs {
		id := hex.EncodeToString(c.SubjectKeyId)
		view := upstreamView{above: identity.Above{Ending: []identity.Ending{{ID: id, Tainted: true}}}}
		if got := view.taintAbove(&a); got.id != id {
			t.Errorf("depth %d: found %+v, want %s", depth, got, id)
		}
	}
}

func TestSiteAcknowledgesAfterItsACMEHosts(t *testing.T) {
	s := newSite(t)
	s.withHolders()
	s.account(2*time.Minute, true) // a period of 10 s
	s.up.Rotate(t)
	s.tell(nil, nil)
	s.run(10 * time.Second)
	if s.loop.acked == s.loop.awaited {
		t.Error("the new root is acknowledged before the hosts' timers have run")
	}
	s.run(10 * time.Second)
	if s.loop.acked != s.loop.awaited {
		t.Error("the new root is not acknowledged after the hosts' timers have run")
	}
}
