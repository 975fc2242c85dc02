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

// publishedOnDay175 is onDay200 with a key that an operator prepared before the schedule began.
func publishedOnDay175(t *testing.T, kind identity.AuthorityKind) (*rotor, string) {
	r := newRotor(t)
	r.srv.cfg.Rotating.Manual = false
	r.Now = r.Now.Add(175 * 24 * time.Hour)
	ctx, trust := r.operator()
	res, err := trust.PrepareAuthority(ctx, &adminv1.AuthorityRequest{Kind: string(kind)})
	r.State.Must(err)

	r.Now = r.Now.Add(25 * 24 * time.Hour)
	r.led(kind)
	r.at(kind, identity.RotationActivate)
	return r, res.Id
}

func TestKeyThatWaitsForItsDateCanBeActivated(t *testing.T) {
	for _, kind := range []identity.AuthorityKind{x509Kind, identity.AuthorityJWT} {
		r, published := publishedOnDay175(t, kind)
		ctx, trust := r.operator()
		old, req := r.Active(kind).ID, &adminv1.AuthorityRequest{Kind: string(kind)}
		agent := r.connect(r.Node("a"))
		if _, err := trust.ActivateAuthority(ctx, req); !errors.Is(err, identity.ErrPrecondition) {
			t.Errorf("%s: while an agent lacks the key, got %v, want a failed precondition", kind, err)
		}
		r.at(kind, identity.RotationActivate)

		r.says(agent)
		req.Ignore = []string{"settling"}
		r.State.Must(servertest.ErrOf(trust.ActivateAuthority(ctx, req)))
		r.led(kind)
		if got, state := r.Active(kind).ID, r.authorityNow(kind, old).State; got != published ||
			state != identity.AuthorityRetiring {
			t.Errorf("%s: %s signs and the old authority is %s, want %s and retiring", kind, got, state, published)
		}
		req.Force = true
		r.State.Must(servertest.ErrOf(trust.RevokeAuthority(ctx, req)))
	}
}

func TestKeyCanBeRevokedOnlyBeforeItsDate(t *testing.T) {
	for _, due := range []bool{false, true} {
		r, published := publishedOnDay175(t, x509Kind)
		if due {
			r.Now = r.rotation(x509Kind).NotBefore
		}
		ctx, trust := r.operator()
		_, err := trust.RevokeAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509", Id: published})
		r.led(x509Kind)
		if _, kept := r.srv.findAuthority(x509Kind, published, ""); kept != due || (err != nil) != due {
			t.Errorf("due = %t: the key is kept = %t (%v), want it kept only if due", due, kept, err)
		}
	}
}

func TestDiscardedKeyIsNamed(t *testing.T) {
	for byOperator, start := range map[bool]func(*testing.T, identity.AuthorityKind) (*rotor, string){
		false: onDay200, true: publishedOnDay175,
	} {
		for _, command := range []string{"rotate", "prepare"} {
			r, prepared := start(t, x509Kind)
			ctx, trust := r.operator()
			for _, dry := range []bool{true, false} {
				var res interface{ GetHolders() []*adminv1.TrustHolder }
				var err error
				if command == "rotate" {
					res, err = trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "x509", DryRun: dry})
				} else {
					res, err = trust.PrepareAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509", DryRun: dry})
				}
				r.State.Must(err)

				// Something to do is what stops --strict.
				got := res.GetHolders()
				if len(got) != 1 || got[0].Name != prepared || (got[0].Todo != "") != byOperator {
					t.Errorf("%s (dry run: %t) reports %v, want authority %s, with something to do: %t",
						command, dry, got, prepared, byOperator)
				}
			}
		}
	}
}
