package authority

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
)

// TestRotationThatWaitsDegrades: nobody watches a rotation for days, and health says whom it waits for.
func TestRotationThatWaitsDegrades(t *testing.T) {
	r := newRotor(t)
	gone := r.Node("gone")
	degraded := func() bool {
		return slices.ContainsFunc(r.srv.Degraded(), func(s string) bool {
			return strings.Contains(s, "x509 authority has waited in phase activate") && strings.Contains(s, gone.ID) &&
				strings.Contains(s, "--ignore")
		})
	}
	r.begin(identity.AuthorityX509, func(x *identity.Rotation) { x.AckDeadline = 0 })
	r.led(identity.AuthorityX509)
	r.led(identity.AuthorityX509)
	r.at(identity.AuthorityX509, identity.RotationActivate)
	if degraded() {
		t.Error("at once")
	}
	r.Now = r.Now.Add(longWait + time.Hour + time.Minute)
	r.led(identity.AuthorityX509)
	if !degraded() {
		t.Errorf("it does not say so: %q", r.srv.Degraded())
	}
	x := r.rotation(identity.AuthorityX509)
	x.Ignore = []string{gone.ID}
	if _, err := r.State.PutRotation(t.Context(), r.Now, x, x.Revision); err != nil {
		t.Fatal(err)
	}
	for range 3 {
		r.Now = r.Now.Add(ackSettle)
		r.led(identity.AuthorityX509)
	}
	if degraded() {
		t.Errorf("it still says so: %q", r.srv.Degraded())
	}
}

// TestRotationThatWaitsForATime: after a recovery every member may have signed something that lasts for a day. It ends
// by itself, and a
// member that is well must not look ill until then.
func TestRotationThatWaitsForATime(t *testing.T) {
	r := newRotor(t)
	r.begin(identity.AuthorityX509)
	since := timestamppb.New(r.Now)
	r.Other("m2", func(s *memberv1.ReportResponse_Self) { s.KnowsSince = since })
	for range 3 {
		r.led(identity.AuthorityX509)
		r.Now = r.Now.Add(ackSettle)
	}
	r.at(identity.AuthorityX509, identity.RotationRevoke)
	r.Now = r.Now.Add(longWait + 2*time.Hour)
	r.led(identity.AuthorityX509)
	r.at(identity.AuthorityX509, identity.RotationRevoke)
	if got := r.srv.waitsLong(); len(got) != 0 {
		t.Errorf("somebody is to see to %q", got)
	}
	r.Others["m2"] = nil
	r.led(identity.AuthorityX509)
	if got := r.srv.waitsLong(); len(got) != 1 || !strings.Contains(got[0], "m2") {
		t.Errorf("a member does not answer, and nobody is told: %q", got)
	}
}

// TestAuthorityThatEndsSaysWhatToDo: where nothing rotates by itself, an operator must, and is told how.
func TestAuthorityThatEndsSaysWhatToDo(t *testing.T) {
	r := newRotor(t)
	a := r.Active(identity.AuthorityX509)
	r.Now = a.NotAfter.Add(-a.NotAfter.Sub(a.NotBefore) / 20)
	if said := strings.Join(r.srv.Degraded(), "\n"); !strings.Contains(said, a.ID+" expires at") ||
		!strings.Contains(said, "countersign bundle rotate --kind x509") {
		t.Errorf("%q", said)
	}
}
