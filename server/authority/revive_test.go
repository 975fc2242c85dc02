package authority

import (
	"fmt"
	"strings"
	"testing"
	"time"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/cluster/clock"
	"countersign.io/countersign/store/storetest"
)

// TestBackAfterTheEnd: members that were down until their authorities expired make new ones without waiting for agents,
// which could not connect. The old authorities are removed, because no SVID outlives them.
func TestBackAfterTheEnd(t *testing.T) {
	for _, alone := range []bool{true, false} {
		r := newRotor(t)
		r.byAge()
		r.Node("away") // its SVID ended long ago
		r.below()
		if !alone {
			r.Crowd(nil)
		}
		r.Now = r.Now.Add(400 * 24 * time.Hour)
		for _, kind := range []identity.AuthorityKind{x509Kind, jwtKind} {
			old := r.Active(kind)
			r.led(kind)
			fresh := r.Active(kind)
			if fresh.ID == old.ID || whyUnusable(&fresh, r.Now) != "" {
				t.Fatalf("%s, alone %t: %s", kind, alone, r.ids())
			}
			r.at(kind, identity.RotationDone)
			if got := r.authorityNow(kind, old.ID); got.State != identity.AuthorityRevoked {
				t.Errorf("%s: the old one is %s", kind, got.State)
			}
		}
	}
}

// TestEndedMeanwhile: a rotation stops waiting once the active authority has expired.
func TestEndedMeanwhile(t *testing.T) {
	for _, phase := range []identity.RotationPhase{
		identity.RotationPrepare, identity.RotationActivate, identity.RotationRevoke,
	} {
		r := newRotor(t)
		r.byAge()
		r.Crowd(nil)
		r.Node("away")
		first := r.Active(jwtKind)
		r.begin(jwtKind, func(x *identity.Rotation) { x.AckDeadline = time.Hour })
		if phase != identity.RotationPrepare {
			r.led(jwtKind)
			r.at(jwtKind, identity.RotationActivate)
		}
		if phase == identity.RotationRevoke {
			r.Other("m2", func(s *memberv1.ReportResponse_Self) { s.SignsUnder = first.ID }) // it was cut off
			r.led(jwtKind)
			r.Now = r.Now.Add(time.Hour)
			r.led(jwtKind)
			r.at(jwtKind, identity.RotationRevoke)
		}
		r.Now = r.Now.Add(400 * 24 * time.Hour)
		r.led(jwtKind)
		if got := r.Active(jwtKind); whyUnusable(&got, r.Now) != "" {
			t.Errorf("%s: %s", phase, r.ids())
		}
		r.at(jwtKind, identity.RotationDone)
	}
}

// TestMadeByAClockThatWasAhead: the first authorities of a member whose clock was years ahead are good for nothing once
// it is right.
func TestMadeByAClockThatWasAhead(t *testing.T) {
	r := newRotor(t)
	r.byAge()
	r.Jump(-3 * year)
	_ = r.lead(jwtKind)
	if len(r.State.Rotations()) != 0 {
		t.Error("it did not wait for the clock to be set")
	}
	r.Now = r.Now.Add(clock.SettingTime)
	for _, kind := range []identity.AuthorityKind{x509Kind, jwtKind} {
		old := r.Active(kind)
		said := fmt.Sprint(r.srv.Degraded())
		if !strings.Contains(said, old.ID+" cannot sign, because it is only valid from") {
			t.Errorf("status does not say so: %s", said)
		}
		_ = r.lead(kind)
		if got := r.Active(kind); got.ID == old.ID || whyUnusable(&got, r.Now) != "" {
			t.Fatalf("%s: %s", kind, r.ids())
		}
		if got := r.authorityNow(kind, old.ID); len(got.SealedKey) == 0 {
			t.Error("its key is gone, and nobody has confirmed the time")
		}
	}
}

// TestManualStaysManual: with manual rotation, the operator gets the command, and the rotation waits for no agent.
func TestManualStaysManual(t *testing.T) {
	r := newRotor(t)
	r.Node("away")
	r.Now = r.Now.Add(400 * 24 * time.Hour)
	old := r.Active(x509Kind)
	r.led(x509Kind)
	if r.Active(x509Kind).ID != old.ID || len(r.State.Rotations()) != 0 {
		t.Fatalf("it was replaced: %s", r.ids())
	}
	if said := fmt.Sprint(r.srv.Degraded()); !strings.Contains(said, "countersign bundle rotate --kind x509") {
		t.Errorf("status says %s", said)
	}
	r.begin(x509Kind)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationDone)
}

// TestReviveSurvives: each write in turn is lost, or happens though the leader does not learn it; then another leads.
func TestReviveSurvives(t *testing.T) {
	for _, happened := range []bool{false, true} {
		for n := range 8 {
			r := newRotor(t)
			r.byAge()
			r.Crowd(nil)
			old := r.Active(jwtKind)
			fresh, err := r.srv.prepareNew(t.Context(), jwtKind, false)
			if err != nil {
				t.Fatal(err)
			}
			// An authority of next year signs, as a clock that was ahead had it.
			r.State.Install(func(s *storetest.Snapshot) {
				s.Authorities["jwt/"+fresh.ID].NotBefore = fresh.NotBefore.Add(year)
			})
			if err := r.State.ActivateAuthority(t.Context(), r.Now, jwtKind, fresh.ID, false); err != nil {
				t.Fatal(err)
			}
			writes := 0
			r.State.Log.Inject(func() (lost, late error) {
				if writes++; writes != n+1 {
					return nil, nil
				}
				if happened {
					return nil, errLost
				}
				return errLost, nil
			})
			for range 60 {
				if r.lead(jwtKind) != nil {
					r.anotherLeads()
				}
				r.Now = r.Now.Add(time.Hour)
			}
			if got := r.Active(jwtKind); got.ID != old.ID ||
				r.authorityNow(jwtKind, fresh.ID).State != identity.AuthorityRevoked {
				t.Errorf("write %d lost (it happened: %t): %s", n, happened, r.ids())
			}
			r.at(jwtKind, identity.RotationDone)
		}
	}
}
