package authority

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
)

// TestCompromiseDuringRevocation: an agent keeps using the first authority while its successor is declared compromised.
func TestCompromiseDuringRevocation(t *testing.T) {
	for name, c := range map[string]struct {
		compromised, tainted bool
		want                 identity.AuthorityState
	}{
		"a second emergency":        {true, true, identity.AuthorityRevoked},
		"before the leader's taint": {true, false, identity.AuthorityRevoked},
		"an ordinary rotation":      {false, false, identity.AuthorityRevoked},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRotor(t)
			ctx, trust := r.operator()
			s, first := r.connect(r.Node("a")), r.Active(x509Kind)
			activate := func(req *adminv1.RotateRequest) {
				old := r.Active(x509Kind)
				if _, err := trust.Rotate(ctx, req); err != nil {
					t.Fatal(err)
				}
				for range 10 { // single steps, so that the leader does not go on to taint
					r.says(s, used(first.ID, 2, time.Time{}))
					r.Now = r.Now.Add(ackSettle)
					if _, err := r.srv.leadRotation(ctx, x509Kind); err != nil {
						t.Fatal(err)
					}
					if r.srv.LoadAuthorities(); r.Active(x509Kind).ID != old.ID {
						break
					}
				}
				r.at(x509Kind, identity.RotationRevoke)
			}
			req := &adminv1.RotateRequest{Kind: "x509", UseDeadline: durationpb.New(5 * time.Minute)}
			if c.compromised {
				req.Compromised = first.ID
			}
			if activate(req); c.tainted {
				r.led(x509Kind)
			}
			second := r.Active(x509Kind)
			activate(&adminv1.RotateRequest{Kind: "x509", Compromised: second.ID})
			r.led(x509Kind)
			r.at(x509Kind, identity.RotationRevoke) // only the first authority is in use
			deadline := urgentUseDeadline
			if c.compromised {
				deadline = 5 * time.Minute // that of the first rotation
			}
			r.leadAfter(deadline)
			r.at(x509Kind, identity.RotationDone)
			if r.authorityNow(x509Kind, first.ID).State != c.want ||
				r.authorityNow(x509Kind, second.ID).State != identity.AuthorityRevoked {
				t.Errorf("want the first authority %s and the second revoked: %+v", c.want, r.State.Authorities())
			}
		})
	}
}

// retireActive replaces the active authority as a renewal does, and returns the ID of the one that stays trusted.
func (r *rotor) retireActive(kind identity.AuthorityKind) string {
	old := r.Active(kind)
	next, err := r.srv.prepareNew(r.T.Context(), kind, false)
	r.State.Must(err)
	r.State.Must(r.srv.activate(r.T.Context(), &next, false))
	r.srv.LoadAuthorities()
	return old.ID
}

// finishEmergency lets both deadlines pass, and checks that the authorities were tainted and revoked.
func (r *rotor) finishEmergency(kind identity.AuthorityKind, ids ...string) {
	r.T.Helper()
	for _, d := range []time.Duration{0, urgentAckDeadline, urgentUseDeadline} {
		r.Now = r.Now.Add(d)
		r.led(kind)
	}
	r.at(kind, identity.RotationDone)
	for _, id := range ids {
		if a := r.authorityNow(kind, id); !distrust.Compromised(a) {
			r.T.Errorf("authority %s is %s (tainted at %v), want it tainted and revoked", id, a.State, a.TaintedAt)
		}
	}
}

func TestCompromiseEndsEarlierAuthorities(t *testing.T) {
	for kind, other := range map[identity.AuthorityKind]identity.AuthorityKind{
		x509Kind: identity.AuthorityJWT, identity.AuthorityJWT: x509Kind,
	} {
		r := newRotor(t)
		ctx, trust := r.operator()
		first, second, spared := r.retireActive(kind), r.retireActive(kind), r.retireActive(other)
		active := r.Active(kind).ID
		res, err := trust.Rotate(ctx, &adminv1.RotateRequest{Kind: string(kind), Compromised: active})
		r.State.Must(err)
		if got := res.String(); !strings.Contains(got, first) || !strings.Contains(got, second) {
			t.Errorf("the report is %s, want it to name %s and %s", got, first, second)
		}
		r.finishEmergency(kind, first, second, active)
		if got := r.authorityNow(other, spared).State; got != identity.AuthorityRetiring {
			t.Errorf("the earlier %s authority is %s, want retiring", other, got)
		}
	}
}

func TestEarlierAuthorityEndsIfTheCompromisedOneIsGone(t *testing.T) {
	r := newRotor(t)
	first := r.retireActive(x509Kind)
	r.begin(x509Kind, func(x *identity.Rotation) {
		x.Old, x.New, x.Phase = "expired", x.Old, identity.RotationRevoke
		x.Taint, x.Compromised, x.UseDeadline = true, true, time.Minute
	})
	r.finishEmergency(x509Kind, first)
}

func TestTaintByIDRunsToItsEnd(t *testing.T) {
	for name, before := range map[string]func(*rotor){
		"at rest": func(*rotor) {},
		"a rotation waits to activate": func(r *rotor) {
			r.begin(x509Kind)
			r.led(x509Kind)
		},
		"a rotation waits to revoke": func(r *rotor) {
			r.begin(x509Kind, func(x *identity.Rotation) { x.AckDeadline = time.Second })
			r.leadAfter(time.Second)
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRotor(t)
			ctx, trust := r.operator()
			r.Node("off")
			first := r.retireActive(x509Kind)
			before(r)
			active, revision := r.Active(x509Kind).ID, r.State.Revision()
			req := &adminv1.AuthorityRequest{Kind: "x509", Id: first, Compromised: first}
			for _, req.DryRun = range []bool{true, false} {
				res, err := trust.TaintAuthority(ctx, req)
				r.State.Must(err)
				for words, want := range map[string]bool{
					"interrupts the rotation":    name == "a rotation waits to activate",
					"into an emergency rotation": name == "a rotation waits to revoke",
				} {
					if strings.Contains(res.String(), words) != want {
						t.Errorf("dry run %t: got %v, want it to say %q = %t", req.DryRun, res.Holders, words, want)
					}
				}
				if wrote := r.State.Revision() != revision; wrote == req.DryRun {
					t.Errorf("dry run %t: the state changed = %t, want the opposite", req.DryRun, wrote)
				}
			}
			r.finishEmergency(x509Kind, first)
			if got := r.Active(x509Kind).ID; got != active {
				t.Errorf("authority %s signs, want %s to stay active", got, active)
			}
		})
	}
}

func TestCompromiseNamesAReusedKey(t *testing.T) {
	for _, preparedBy := range []string{"", "a rotation", "an admin"} {
		r := newRotor(t)
		ctx, trust := r.operator()
		switch preparedBy {
		case "a rotation":
			r.begin(x509Kind)
			r.led(x509Kind)
		case "an admin":
			_, err := trust.PrepareAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509"})
			r.State.Must(err)
		}
		res, err := trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "x509", Compromised: r.Active(x509Kind).ID})
		r.State.Must(err)
		if got, want := strings.Contains(res.Why, "already held its key"), preparedBy != ""; got != want {
			t.Errorf("prepared by %q: the reason is %q, want a note on the key = %t", preparedBy, res.Why, want)
		}
	}
}
