package authority

import (
	"context"
	"crypto/rand"
	"crypto/x509"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
)

func (s *site) entryWithName(name string) {
	s.State.Must(servertest.ErrOf(s.State.CreateEntry(s.T.Context(), s.Now, identity.Entry{
		ID: "web", SPIFFEID: "spiffe://example.org/web", DNSNames: []string{name},
		Selectors: []identity.Selector{"k8s:cluster:c1", "k8s:ns:shop"},
	})))
}

// narrowed returns a cluster that has prepared an authority for the names in shop.example only.
func narrowed(t *testing.T, entryName string) *site {
	s, _ := newCompany(t)
	s.entryWithName(entryName)
	s.up.Permits = []string{"shop.example"}
	s.replaceRoot()
	return s
}

// wantMoveAfter lets time pass, and checks whether the upstream's newest root signs.
func (s *site) wantMoveAfter(d time.Duration, want bool) {
	s.T.Helper()
	s.run(time.Second)
	s.Now = s.Now.Add(d)
	s.run(10 * time.Second)
	if got := contains(s.Active(x509Kind).Roots[:1], s.up.Root.Raw); got != want {
		s.T.Errorf("after %v, the new root signs = %t, want %t", d, got, want)
	}
}

// wantHeld checks that bundle status has one waiter, with these words.
func (s *site) wantHeld(words string) {
	s.T.Helper()
	ctx, trust := s.operator()
	s.srv.shown.last = nil
	status, err := trust.GetRotation(ctx, &adminv1.RotationRequest{})
	s.State.Must(err)
	got := status.GetHeld().GetGate().GetWaiting()
	for _, r := range status.Rotations {
		got = append(got, r.GetGate().GetWaiting()...)
	}
	if len(got) != 1 || got[0].Name != newChain || !strings.Contains(got[0].Because, words) {
		s.T.Errorf("the status waits for %v, want only %s because of %q", got, newChain, words)
	}
}

func TestChainThatBreaksNothingIsNotHeld(t *testing.T) {
	for _, name := range []string{"web.shop.example", "{k8s:sa}.{k8s:ns}.example"} {
		s := narrowed(t, name)
		s.federate(servertest.NewUpstream(t).Root.Raw)
		s.wantMoveAfter(time.Hour, true)
		s.wantFinding("authority's chain", "")
	}
}

func TestNewChainWaitsUntilFiveSixths(t *testing.T) {
	for _, rotation := range []bool{false, true} {
		s := narrowed(t, "web.other.example")
		if rotation {
			ctx, trust := s.operator()
			s.State.Must(servertest.ErrOf(trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "x509"})))
		}
		s.wantMoveAfter(scheduledActivation(s.x509By(identity.AuthorityActive)).Sub(s.Now)-time.Minute, false)
		s.wantHeld("web.other.example")
		s.wantFinding("prepared authority's chain, entry web", checks.Warning)

		s.wantMoveAfter(time.Minute, true)
		s.wantFinding("this authority's chain, entry web", checks.Warning)
		s.State.Must(s.State.DeleteEntry(t.Context(), "web"))
		s.wantFinding("entry web", "")
	}
}

func TestRotationOverridesTheNewChain(t *testing.T) {
	for name, req := range map[string]*adminv1.RotateRequest{
		"ignore":              {Ignore: []string{newChain}},
		"a deadline":          {AckDeadline: durationpb.New(time.Hour)},
		"a deadline of a day": {AckDeadline: durationpb.New(defaultAckDeadline)},
		"an emergency":        {AckDeadline: durationpb.New(0)},
	} {
		t.Run(name, func(t *testing.T) {
			s := narrowed(t, "web.other.example")
			req.Kind = "x509"
			if name == "an emergency" {
				req.Compromised = s.Active(x509Kind).ID
			}
			ctx, trust := s.operator()
			s.State.Must(servertest.ErrOf(trust.Rotate(ctx, req)))
			s.wantMoveAfter(0, req.AckDeadline.AsDuration() == 0)
			s.wantMoveAfter(req.AckDeadline.AsDuration(), true)
		})
	}
}

func TestManualStepWaitsForTheNewChain(t *testing.T) {
	for _, override := range []*adminv1.AuthorityRequest{{Force: true}, {Ignore: []string{newChain}}} {
		s := narrowed(t, "web.other.example")
		ctx, trust := s.operator()
		_, err := trust.ActivateAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509"})
		if err == nil || !strings.Contains(err.Error(), "web.other.example") {
			t.Errorf("got the error %v, want one that names what would break", err)
		}
		s.Now, override.Kind = s.Now.Add(ackSettle), "x509"
		s.State.Must(servertest.ErrOf(trust.ActivateAuthority(ctx, override)))
	}
}

func TestHeldChainCanBeReplaced(t *testing.T) {
	s := narrowed(t, "web.other.example")
	s.up.Permits = nil
	s.up.Rotate(t)
	ctx, trust := s.operator()
	held := &adminv1.AuthorityRequest{Kind: "x509", Id: s.x509By(identity.AuthorityPrepared).ID}
	s.State.Must(servertest.ErrOf(trust.RevokeAuthority(ctx, held)))
	s.Now = s.Now.Add(time.Minute)
	s.companyReports(s.up.Root.Raw)
	s.wantMoveAfter(time.Hour, true)
}

func TestMoveFromALostRootIsNotHeld(t *testing.T) {
	s := newSite(t)
	s.entryWithName("web.other.example")
	s.up.Permits = []string{"shop.example"}
	s.up.Rotate(t)
	s.publish()
	s.wantMoveAfter(0, true)
}

func TestMoveBelowAPartnersRootIsHeld(t *testing.T) {
	s, _ := newCompany(t)
	s.replaceRoot()
	s.federate(s.up.Root.Raw)
	s.wantMoveAfter(2*defaultAckDeadline, false)
	s.wantHeld("partner.org")

	s.State.Must(s.srv.activate(t.Context(), s.x509By(identity.AuthorityPrepared), false))
	s.wantFinding("partner.org rejects our bundle", checks.Warning)
	s.replaceRoot() // leaving the shared root is the cure
	s.wantMoveAfter(time.Hour, true)
}

func TestUnfinishedTrialIsNoSuccess(t *testing.T) {
	s := narrowed(t, "web.shop.example")
	fresh := s.x509By(identity.AuthorityPrepared)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	waitsFor(t, s.srv.chainGate(ctx, fresh, &identity.Rotation{}), newChain+"=not all entries")
	waitsFor(t, s.srv.chainGate(t.Context(), fresh, &identity.Rotation{}))
}

func TestNewChainMustAllowTheACMEPort(t *testing.T) {
	for host, allowed := range map[string]bool{"ca.shop.example": true, "192.0.2.1": true, "ca.other.example": false} {
		s := narrowed(t, "web.shop.example")
		s.srv.trial.ACMEHost = host
		s.wantMoveAfter(time.Hour, allowed)
		if !allowed {
			s.wantHeld("the ACME port")
		}
	}
}

// intermediate makes the upstream sign with a new intermediate below its root.
type intermediate struct {
	*servertest.Upstream
	root *x509.Certificate
}

func (u intermediate) Sign(ctx context.Context, req *x509.CertificateRequest,
	ttl time.Duration) ([]byte, [][]byte, [][]byte, error) {
	cert, _, signer, err := u.Upstream.Sign(ctx, req, ttl)
	return cert, signer, [][]byte{u.root.Raw}, err
}

// newIntermediate returns an upstream below the root, with the template's name constraints.
func (s *site) newIntermediate(template x509.Certificate) Upstream {
	key, _ := servertest.NewKey(s.T)
	template.Subject.CommonName, template.NotBefore, template.NotAfter = "Corp CA", s.root.NotBefore, s.root.NotAfter
	template.KeyUsage, template.BasicConstraintsValid, template.IsCA = x509.KeyUsageCertSign, true, true
	der, err := x509.CreateCertificate(rand.Reader, &template, s.root, key.Public(), s.up.Key)
	s.State.Must(err)

	signer := servertest.NewUpstream(s.T)
	signer.Key, signer.Now = key, s.up.Now
	signer.Root, err = x509.ParseCertificate(der)
	s.State.Must(err)
	return intermediate{signer, s.root}
}

// renewBelow prepares an authority below a new intermediate with the template's name constraints.
func (s *site) renewBelow(template x509.Certificate) {
	s.loop.up = s.newIntermediate(template)
	s.State.Must(s.loop.renew(s.T.Context(), s.x509By(identity.AuthorityActive), false))
}

func TestUnsupportedConstraintIsOnlyANotice(t *testing.T) {
	s, _ := newCompany(t)
	s.renewBelow(x509.Certificate{PermittedURIDomains: []string{".org"}})
	fresh := s.x509By(identity.AuthorityPrepared)
	waitsFor(t, s.srv.chainGate(t.Context(), fresh, &identity.Rotation{}))
	s.wantFinding("prepared authority's chain, every X.509-SVID is rejected by rustls", checks.Notice)

	s.State.Must(s.srv.activate(t.Context(), fresh, false))
	s.wantFinding("this authority's chain, every X.509-SVID is rejected by rustls", checks.Notice)
	s.srv.cfg.Keys.NameConstraint = true
	s.wantFinding("authority's chain", "")
}
