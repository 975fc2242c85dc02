package authority

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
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
		"an ordinary rotation":      {false, false, identity.AuthorityRetiring},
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
			if c.compromised {
				r.at(x509Kind, identity.RotationRevoke) // only the first authority is in use
				r.Now = r.Now.Add(5 * time.Minute)      // the first rotation's deadline
				r.led(x509Kind)
			}
			r.at(x509Kind, identity.RotationDone)
			if r.authorityNow(x509Kind, first.ID).State != c.want ||
				r.authorityNow(x509Kind, second.ID).State != identity.AuthorityRevoked {
				t.Errorf("want the first authority %s and the second revoked: %+v", c.want, r.State.Authorities())
			}
		})
	}
}
