package authority

import (
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

func (r *rotor) reportTheft(id string, dry bool) *adminv1.AuthorityResponse {
	r.T.Helper()
	ctx, trust := r.operator()
	res, err := trust.TaintAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509", Id: id, Compromised: id, DryRun: dry})
	r.State.Must(err)
	return res
}

func (r *rotor) revokeHurriedly(id string) {
	r.T.Helper()
	r.State.Must(r.State.TaintAuthority(r.T.Context(), r.Now, x509Kind, id, time.Second, false))
	r.State.Must(r.State.RevokeAuthority(r.T.Context(), r.Now, x509Kind, id))
}

// renewNow replaces the active authority under the same root, and returns the ID of the one that it has retired.
func (s *site) renewNow() string {
	old := s.Active(x509Kind)
	s.State.Must(s.loop.renew(s.T.Context(), &old, false))
	s.State.Must(s.srv.activate(s.T.Context(), s.x509By(identity.AuthorityPrepared), false))
	return old.ID
}

func TestLateTheftRevokesEarlierRenewals(t *testing.T) {
	s, _ := newCompany(t)
	earlier := s.renewNow()
	last := s.Active(x509Kind).ID
	s.switchRoot()
	s.revokeHurriedly(last)

	if got := s.reportTheft(last, true).String(); !strings.Contains(got, earlier) {
		t.Errorf("the dry run answers %s, want it to name authority %s", got, earlier)
	}
	if s.srv.rotating(x509Kind) || !s.trustsFirstRoot() {
		t.Fatal("the old root is leaving after a dry run, want no change")
	}

	s.reportTheft(last, false)
	if r, _ := s.srv.rotation(x509Kind); !strings.Contains(r.Why, last) {
		t.Errorf("the rotation's reason is %q, want it to name the reported authority %s", r.Why, last)
	}
	s.finishEmergency(x509Kind, earlier, last)
	if !contains(s.srv.bans().ForProxies(s.State.Bundle().X509), s.root.Raw) {
		t.Error("proxies accept the old root, want them to reject it")
	}
}

func TestLateTheftDuringARotationNamesAnAuthorityOnce(t *testing.T) {
	s, _ := newCompany(t)
	earlier, stolen := s.renewNow(), s.renewNow()
	s.revokeHurriedly(stolen)
	s.begin(x509Kind, func(r *identity.Rotation) { r.Taint = true })

	if got := s.reportTheft(stolen, true).String(); strings.Count(got, earlier) != 1 {
		t.Errorf("the dry run answers %s, want it to name authority %s once", got, earlier)
	}
}

func TestLateTheftDiscardsCrossCertificates(t *testing.T) {
	r := newRotor(t)
	old := r.toRevokeQuietly().ID
	r.revokeHurriedly(old)
	if !r.srv.hasCrossCertificates(x509Kind) {
		t.Fatal("the old CA pin stops working after a hurried taint, want it to work")
	}

	r.reportTheft(old, false)
	if r.srv.hasCrossCertificates(x509Kind) {
		t.Error("the stolen root's CA pin still works, want its cross-certificate discarded")
	}
	if got := r.authorityNow(x509Kind, old).State; got != identity.AuthorityRevoked {
		t.Errorf("the stolen authority is %s, want it to stay revoked", got)
	}
}

func TestTheftCountsIfTheRevocationOvertakesIt(t *testing.T) {
	s, company := newCompany(t)
	old := s.Active(x509Kind).ID
	s.Node("off")
	s.replaceRoot()
	s.begin(x509Kind, func(r *identity.Rotation) { r.Taint, r.AckDeadline = true, time.Second })
	s.run(5 * time.Second)

	s.reportTheft(old, false)
	s.revokeHurriedly(old) // the leader had read the rotation before the report
	s.finishEmergency(x509Kind, old)
	s.wantReturn(company, false)
}

func TestRestoredAuthorityCountsAsStolenDuringARotation(t *testing.T) {
	for _, restored := range []bool{true, false} {
		s, _ := newCompany(t)
		old := s.Active(x509Kind)
		s.Node("off")
		s.begin(x509Kind, func(r *identity.Rotation) { r.AckDeadline = time.Second })
		s.run(8 * time.Second)
		s.at(x509Kind, identity.RotationRevoke)
		if restored {
			s.srv.cfg.Compromised.Add(distrust.Hash(old.PublicKey))
		}

		ctx, trust := s.operator()
		s.State.Must(servertest.ErrOf(trust.TaintAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509", Id: old.ID})))
		s.led(x509Kind)
		if a := s.authorityNow(x509Kind, old.ID); a.TaintedAt.IsZero() || a.Hurried == restored {
			t.Errorf("the authority is %s and hurried = %t, want a taint and %t", a.State, a.Hurried, !restored)
		}
	}
}

func TestAdviceForAStolenKeyReportsATheft(t *testing.T) {
	s, _ := newCompany(t)
	earlier := s.authorityNow(x509Kind, s.renewNow())
	s.withHolders()
	s.below()
	s.replaceRoot()

	const want = "new root: `countersign authority taint --now`"
	res := &adminv1.AuthorityResponse{Holders: s.srv.holdersOfTaint(t.Context(), &earlier, false)}
	if !strings.Contains(res.String(), want) {
		t.Errorf("got the report %v, want the advice %q", res, want)
	}
}
