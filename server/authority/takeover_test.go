package authority

import (
	"errors"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

// onDay200 returns a cluster whose schedule has prepared an authority, and the ID of that authority.
func onDay200(t *testing.T, kind identity.AuthorityKind) (*rotor, string) {
	r := newRotor(t)
	r.srv.cfg.Rotating.Manual = false
	r.Now = r.Now.Add(200 * 24 * time.Hour)
	r.led(kind)
	r.at(kind, identity.RotationActivate)
	return r, r.rotation(kind).New
}

func TestOperatorTakesOverAScheduledRotation(t *testing.T) {
	for _, kind := range []identity.AuthorityKind{x509Kind, identity.AuthorityJWT} {
		for _, emergency := range []bool{false, true} {
			r, prepared := onDay200(t, kind)
			ctx, trust := r.operator()
			old, revision := r.Active(kind).ID, r.State.Revision()
			req := &adminv1.RotateRequest{Kind: string(kind), DryRun: true}
			if emergency {
				req.Compromised = old
			}
			r.State.Must(servertest.ErrOf(trust.Rotate(ctx, req)))
			if got := r.State.Revision(); got != revision {
				t.Errorf("%s: revision after a dry run = %d, want %d", kind, got, revision)
			}
			req.DryRun = false
			r.State.Must(servertest.ErrOf(trust.Rotate(ctx, req)))
			r.led(kind)
			r.Now = r.Now.Add(ackSettle)
			r.led(kind)
			_, kept := r.srv.findAuthority(kind, prepared, "")
			if replaced := r.Active(kind).ID != old; !replaced || kept != emergency {
				t.Errorf("%s: replaced = %t, prepared key kept = %t, want true and %t", kind, replaced, kept, emergency)
			}
		}
	}
}

func TestFirstManualStepTakesOverAScheduledRotation(t *testing.T) {
	r, prepared := onDay200(t, x509Kind)
	ctx, trust := r.operator()
	req := &adminv1.AuthorityRequest{Kind: "x509"}
	res, err := trust.PrepareAuthority(ctx, req)
	r.State.Must(err)
	r.leadAfter(ackSettle)
	r.State.Must(servertest.ErrOf(trust.ActivateAuthority(ctx, req)))
	if got := r.Active(x509Kind).ID; got != res.Id || got == prepared {
		t.Errorf("authority %s signs, want %s and not the scheduled %s", got, res.Id, prepared)
	}
}

func TestRotationThatIsDueIsNotTakenOver(t *testing.T) {
	r, _ := onDay200(t, x509Kind)
	r.Now = r.rotation(x509Kind).NotBefore
	ctx, trust := r.operator()
	if _, err := trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "x509"}); !errors.Is(err, identity.ErrPrecondition) {
		t.Errorf("got the error %v, want a failed precondition", err)
	}
}
