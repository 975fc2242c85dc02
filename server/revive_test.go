package server

import (
	"fmt"
	"strings"
	"testing"
	"time"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/storetest"
)

// TestBackAfterTheEnd: members that were off until their authorities had ended make others, and wait for no agent: none can connect
// by what it has. The old ones go, since nothing outlives them.
func TestBackAfterTheEnd(t *testing.T) {
	for _, alone := range []bool{true, false} {
		r := newRotor(t)
		r.byAge()
		r.node("away") // its SVID ended long ago
		r.below()
		if !alone {
			r.crowd(nil)
		}
		r.now = r.now.Add(400 * 24 * time.Hour)
		for _, kind := range []identity.AuthorityKind{x509Kind, jwtKind} {
			old := r.active(kind)
			r.led(kind)
			fresh := r.active(kind)
			if fresh.ID == old.ID || lifeless(&fresh, r.now) != "" {
				t.Fatalf("%s, alone %t: %s", kind, alone, r.ids())
			}
			r.at(kind, identity.RotationDone)
			if got := r.authorityNow(kind, old.ID); got.State != identity.AuthorityRevoked {
				t.Errorf("%s: the old one is %s", kind, got.State)
			}
		}
	}
}

// TestEndedMeanwhile: whatever a rotation was waiting for when everybody went, it does not wait for it after the active authority's end.
func TestEndedMeanwhile(t *testing.T) {
	for _, phase := range []identity.RotationPhase{identity.RotationPrepare, identity.RotationActivate, identity.RotationRevoke} {
		r := newRotor(t)
		r.byAge()
		r.crowd(nil)
		r.node("away")
		first := r.active(jwtKind)
		r.begin(jwtKind, func(x *identity.Rotation) { x.AckDeadline = time.Hour })
		if phase != identity.RotationPrepare {
			r.led(jwtKind)
			r.at(jwtKind, identity.RotationActivate)
		}
		if phase == identity.RotationRevoke {
			r.other("m2", func(s *memberv1.ReportResponse_Self) { s.SignsUnder = first.ID }) // it was cut off
			r.led(jwtKind)
			r.now = r.now.Add(time.Hour)
			r.led(jwtKind)
			r.at(jwtKind, identity.RotationRevoke)
		}
		r.now = r.now.Add(400 * 24 * time.Hour)
		r.led(jwtKind)
		if got := r.active(jwtKind); lifeless(&got, r.now) != "" {
			t.Errorf("%s: %s", phase, r.ids())
		}
		r.at(jwtKind, identity.RotationDone)
	}
}

// TestMadeByAClockThatWasAhead: the first authorities of a member whose clock was years ahead are good for nothing once it is right.
func TestMadeByAClockThatWasAhead(t *testing.T) {
	r := newRotor(t)
	r.byAge()
	r.jump(-3 * year)
	_ = r.lead(jwtKind)
	if len(r.state.Rotations()) != 0 {
		t.Error("it did not wait for the clock to be set")
	}
	r.now = r.now.Add(settingTime)
	for _, kind := range []identity.AuthorityKind{x509Kind, jwtKind} {
		old := r.active(kind)
		if said := fmt.Sprint(r.srv.Degraded()); !strings.Contains(said, old.ID+" is not valid before") {
			t.Errorf("status does not say so: %s", said)
		}
		_ = r.lead(kind)
		if got := r.active(kind); got.ID == old.ID || lifeless(&got, r.now) != "" {
			t.Fatalf("%s: %s", kind, r.ids())
		}
		if got := r.authorityNow(kind, old.ID); len(got.SealedKey) == 0 {
			t.Error("its key is gone, and nobody has confirmed the time")
		}
	}
}

// TestManualStaysManual: who rotates by hand is told what to type, and no agent is waited for.
func TestManualStaysManual(t *testing.T) {
	r := newRotor(t)
	r.node("away")
	r.now = r.now.Add(400 * 24 * time.Hour)
	old := r.active(x509Kind)
	r.led(x509Kind)
	if r.active(x509Kind).ID != old.ID || len(r.state.Rotations()) != 0 {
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
			r.crowd(nil)
			old := r.active(jwtKind)
			fresh, err := r.srv.prepareNew(t.Context(), jwtKind, false)
			if err != nil {
				t.Fatal(err)
			}
			// An authority of next year signs, as a clock that was ahead had it.
			r.state.Install(func(s *storetest.Snapshot) { s.Authorities["jwt/"+fresh.ID].NotBefore = fresh.NotBefore.Add(year) })
			if err := r.state.ActivateAuthority(t.Context(), r.now, jwtKind, fresh.ID, false); err != nil {
				t.Fatal(err)
			}
			writes := 0
			r.state.Log.Inject(func() (lost, late error) {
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
					r.srv.clock = newTimekeeper(r.srv.cfg.Clock, r.srv.cfg.Now) // another leads, who has seen nothing
				}
				r.now = r.now.Add(time.Hour)
			}
			if got := r.active(jwtKind); got.ID != old.ID || r.authorityNow(jwtKind, fresh.ID).State != identity.AuthorityRevoked {
				t.Errorf("write %d lost (it happened: %t): %s", n, happened, r.ids())
			}
			r.at(jwtKind, identity.RotationDone)
		}
	}
}
