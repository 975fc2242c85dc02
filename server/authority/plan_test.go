package authority

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/api/distrust"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

func (s *site) memberIsDown() {
	s.Other("m2", nil)
	delete(s.Others, "m2")
}

func TestOnlyAbsenceEndsAtFiveSixths(t *testing.T) {
	for name, c := range map[string]struct {
		before func(*site)
		signs  bool
	}{
		"a member is down":             {(*site).memberIsDown, true},
		"an agent is away":             {func(s *site) { s.Instance("off") }, true},
		"a downstream cluster is away": {(*site).below, true},
		"following the main cluster":   {func(s *site) { s.memberIsDown(); s.retire(false) }, true},
		"a new root":                   {func(s *site) { s.memberIsDown(); s.replaceRoot() }, false},
		"an operator's rotation":       {func(s *site) { s.memberIsDown(); s.begin(x509Kind) }, false},
		"a member cannot use the key": {func(s *site) {
			s.Other("m2", func(r *memberv1.ReportResponse_Self) { r.NoKey = "it is sealed" })
		}, false},
	} {
		s, _ := newCompany(t)
		s.up.TTL = 24 * time.Hour
		s.renewNow()
		old := s.Active(x509Kind)
		s.Now = halfLife(&old)
		c.before(s)
		s.run(3 * time.Second)

		s.Now = scheduledActivation(&old).Add(-10 * time.Second)
		for _, want := range []bool{false, c.signs} {
			s.run(10 * time.Second)
			if got := s.Active(x509Kind).ID != old.ID; got != want {
				t.Errorf("%s: %v before the expiry, renewed = %t, want %t", name, old.NotAfter.Sub(s.Now), got, want)
			}
		}
	}
}

func TestBackoffDelaysNoNeededSignature(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*site)
		want   int
	}{
		"an unpublished root": {func(s *site) { s.companyReports(servertest.NewUpstream(t).Root.Raw) }, 0},
		"a retired signer":    {func(s *site) { s.retire(false) }, 0},
		"half-life":           {func(s *site) { s.Now = halfLife(s.x509By(identity.AuthorityActive)) }, 1},
		"a rotation":          {func(s *site) { s.begin(x509Kind) }, 1},
	} {
		s := newSite(t)
		before := s.up.Signings()
		s.loop.earlyRenewalAt = s.clock.Steady().Add(year)
		c.change(s)
		s.run(2 * time.Second)
		if got := s.up.Signings() - before; got != c.want {
			t.Errorf("%s: got %d signatures, want %d", name, got, c.want)
		}
	}
}

func TestUpstreamThatKeepsItsOldSignerIsAskedRarely(t *testing.T) {
	for _, tainted := range []bool{false, true} {
		s := newSite(t)
		s.retire(tainted)
		for range 300 {
			s.loop.step(t.Context())
			s.lead(x509Kind)
			s.Now = s.Now.Add(time.Second)
		}
		if got := s.up.Signings(); got < 3 || got > 12 {
			t.Errorf("tainted = %t: got %d signatures in five minutes, want 3 to 12", tainted, got)
		}
	}
}

// failingDrop is a state that cannot discard an authority.
type failingDrop struct{ State }

func (failingDrop) DropAuthority(context.Context, time.Time, identity.AuthorityKind, string) error {
	return errLost
}

func TestFailedStepBlocksNoOther(t *testing.T) {
	s := newSite(t)
	s.renewNow()
	s.State.Must(s.loop.renew(t.Context(), s.x509By(identity.AuthorityActive), false))
	s.up.Rotate(t)
	s.retire(true)
	wantPlan := func(want ...action) {
		t.Helper()
		var got []action
		for _, st := range plan(s.loop.observe()) {
			got = append(got, st.action)
		}
		if !slices.Equal(got, want) {
			t.Errorf("got the steps %q, want %q", got, want)
		}
	}
	wantPlan(actionDiscard, actionRotate, actionTaint, actionRenew)

	s.srv.cfg.State = failingDrop{s.srv.cfg.State}
	if _, err := s.loop.step(t.Context()); !errors.Is(err, errLost) {
		t.Errorf("got the error %v, want that of the first step", err)
	}
	wantPlan() // the new rotation discards the authority
}

func TestWaitingRenewalBlocksNoRevocation(t *testing.T) {
	s := newSite(t)
	first := s.renewNow()
	s.srv.LoadAuthorities()
	s.Now = halfLife(s.x509By(identity.AuthorityActive))
	s.up.Down = identity.ErrUnavailable
	s.begin(x509Kind)
	s.retire(false)

	s.loop.step(t.Context())
	if got := s.authorityNow(x509Kind, first).State; got != identity.AuthorityRevoked {
		t.Errorf("the unused authority is %s, want it revoked", got)
	}
}

// The loop for rotations may run before the one for the upstream has seen the taint.
func TestRotationActivatesNothingBelowATaintedKey(t *testing.T) {
	for _, tainted := range []bool{false, true} {
		s := newSite(t)
		s.renewNow()
		old := s.Active(x509Kind).ID
		s.begin(x509Kind)
		s.run(2 * time.Second)
		s.retire(tainted)
		if got := s.srv.previousAuthority(x509Kind, s.Now) != nil; got == tainted {
			t.Errorf("tainted = %t: the previous authority may sign again = %t, want %t", tainted, got, !tainted)
		}

		s.leadAfter(time.Minute)
		if got := s.Active(x509Kind).ID != old; got == tainted {
			t.Errorf("tainted = %t: the new authority signs = %t, want %t", tainted, got, !tainted)
		}
	}
}

// A rotation looks only at the authority that it has chosen. The upstream may have signed that one before an earlier
// one was discarded.
func TestWaitingRotationKeepsNoStolenRoot(t *testing.T) {
	s := newSite(t)
	s.memberIsDown()
	s.begin(x509Kind)
	s.run(3 * time.Second)
	chosen := s.rotation(x509Kind).New

	s.up.Rotate(t)
	stolen := s.up.Root
	s.State.Must(s.loop.renew(t.Context(), s.x509By(identity.AuthorityActive), false))
	s.srv.cfg.Compromised.Add(distrust.Hash(stolen.RawSubjectPublicKeyInfo))
	s.run(3 * time.Second)

	if contains(s.State.Bundle().X509, stolen.Raw) {
		t.Error("the bundle has the stolen root, want the prepared authority below it discarded")
	}
	if r := s.rotation(x509Kind); r.Phase != identity.RotationActivate || r.New != chosen {
		t.Errorf("the rotation is %+v, want it to wait with authority %s", r, chosen)
	}
}

func TestRollbackStaysOneAfterATaintAbove(t *testing.T) {
	s := newSite(t)
	s.up.Rotate(t)
	rejected := s.renewNow()
	last, _ := s.srv.rotation(x509Kind)
	_, err := s.srv.putRotation(t.Context(), identity.Rotation{
		Kind: x509Kind, Old: rejected, New: s.Active(x509Kind).ID, Phase: identity.RotationRevoke,
		Why: rollbackReason + "ann", StartedAt: s.Now, PhaseAt: s.Now,
	}, last.Revision)
	s.State.Must(err)

	s.retire(true)
	s.loop.step(t.Context())
	if r, _ := s.srv.rotation(x509Kind); !r.Compromised || !isRollback(&r) {
		t.Errorf("the rotation is %+v, want a rollback that has become an emergency", r)
	}
}
