package authority

import (
	"context"
	"crypto"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

// operator returns the context of a caller on the admin socket, and the service.
func (r *rotor) operator() (context.Context, *Service) {
	return rpc.WithCall(r.T.Context(), rpc.Call{Caller: rpc.Caller{Kind: rpc.Local}}), r.srv
}

// TestRotationWalk takes a rotation from its beginning to its end, and looks at each gate on the way.
func TestRotationWalk(t *testing.T) {
	r := newRotor(t)
	a := r.Node("a")
	s := r.connect(a)
	r.says(s)
	old := r.Active(x509Kind)
	r.begin(x509Kind)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationActivate)
	fresh := r.By(x509Kind, identity.AuthorityPrepared)
	if len(fresh) != 1 || r.Active(x509Kind).ID != old.ID || r.srv.cfg.CA.Signs(x509Kind) != old.ID {
		t.Fatalf("prepared: %+v", fresh)
	}
	r.Now = r.Now.Add(time.Hour)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationActivate) // the agent has not acknowledged it
	r.says(s, used(old.ID, 2, time.Time{}))
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationActivate) // and those behind it may not have read it
	r.Now = r.Now.Add(ackSettle)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationRevoke)
	if r.Active(x509Kind).ID != fresh[0].ID || r.srv.cfg.CA.Signs(x509Kind) != fresh[0].ID ||
		r.authorityNow(x509Kind, old.ID).State != identity.AuthorityRetiring {
		t.Fatalf("%+v", r.State.Authorities())
	}
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationRevoke)
	r.says(s, used(fresh[0].ID, 2, time.Time{}))
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationRevoke) // programs may not have loaded the new SVIDs
	r.Now = r.Now.Add(ackSettle)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationDone)
	if got := r.authorityNow(x509Kind, old.ID); got.State != identity.AuthorityRevoked || got.SealedKey != nil ||
		len(r.State.Bundle().X509) != 1 {
		t.Errorf("%+v", got)
	}
	if phases := r.Audit.Text(); !strings.Contains(phases, "activate") || !strings.Contains(phases, "done") {
		t.Error("it is not on record")
	}
	rev := r.State.Revision()
	r.led(x509Kind)
	if r.State.Revision() != rev {
		t.Error("it goes on after its end")
	}
}

// TestRotationSurvives: each write in turn is lost, or happens though the leader does not learn it; then another leads.
// Whatever was lost, it ends as it would have, and one authority signs at every moment.
func TestRotationSurvives(t *testing.T) {
	for _, kind := range []identity.AuthorityKind{x509Kind, jwtKind} {
		for _, happened := range []bool{false, true} {
			for n := 0; ; n++ {
				r := newRotor(t)
				old := r.Active(kind)
				writes := 0
				r.begin(kind, func(x *identity.Rotation) { x.Taint = kind == x509Kind })
				r.State.Log.Inject(func() (lost, late error) {
					if writes++; writes != n+1 {
						return nil, nil
					}
					if happened {
						return nil, errLost
					}
					return errLost, nil
				})
				fell := false
				for range 12 {
					if err := r.lead(kind); err != nil {
						fell = true
						r.srv.rotations.setProblem(kind, "") // the next leader knows only the replicated state
						r.srv.cfg.Gates.acked = map[identity.AuthorityKind]fullAck{}
					}
					r.Active(kind)
					r.Now = r.Now.Add(ackSettle)
				}
				r.at(kind, identity.RotationDone)
				if len(r.By(kind, identity.AuthorityPrepared)) != 0 ||
					r.authorityNow(kind, old.ID).State != identity.AuthorityRevoked || r.Active(kind).ID == old.ID ||
					len(r.By(kind, identity.AuthorityRetiring)) != 0 {
					t.Errorf("%s, write %d lost (it happened: %v): %+v", kind, n, happened, r.State.Authorities())
				}
				if !fell {
					if n < 6 {
						t.Errorf("%s: a whole rotation in %d writes", kind, n)
					}
					break
				}
			}
		}
	}
}

// Without a record nothing is done.
func TestRotationUnrecorded(t *testing.T) {
	r := newRotor(t)
	step := func() error {
		_, err := r.srv.leadRotation(t.Context(), jwtKind)
		r.srv.LoadAuthorities()
		return err
	}
	r.begin(jwtKind)
	for _, phase := range []identity.RotationPhase{
		identity.RotationPrepare, identity.RotationActivate, identity.RotationRevoke,
	} {
		r.at(jwtKind, phase)
		if phase == identity.RotationActivate {
			if err := step(); err != nil { // all have it, and it settles
				t.Fatal(err)
			}
			r.Now = r.Now.Add(ackSettle)
		}
		rev := r.State.Revision()
		r.Audit.Set(func() { r.Audit.Down = servertest.ErrAuditDown })
		if err := step(); err == nil || !strings.Contains(err.Error(), servertest.ErrAuditDown.Error()) {
			t.Errorf("%s: %v", phase, err)
		}
		if r.State.Revision() != rev {
			t.Errorf("%s: something was written without a record", phase)
		}
		r.Audit.Set(func() { r.Audit.Down = nil })
		if err := step(); err != nil {
			t.Fatal(err)
		}
	}
	r.at(jwtKind, identity.RotationDone)
}

// TestRotationDeadlines: past them it goes on without those that are missing, and says so.
func TestRotationDeadlines(t *testing.T) {
	r := newRotor(t)
	gone := r.Node("gone")
	r.begin(x509Kind, func(x *identity.Rotation) { x.AckDeadline, x.UseDeadline = time.Hour, 30*time.Minute })
	r.led(x509Kind)
	r.Now = r.Now.Add(time.Hour - time.Second)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationActivate)
	r.Now = r.Now.Add(time.Second)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationRevoke)
	r.Now = r.Now.Add(30*time.Minute - time.Second)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationRevoke)
	r.Now = r.Now.Add(time.Second)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationDone)
	left := 0
	for _, e := range r.Audit.Find(audit.RotationChange, audit.Attempted) {
		if strings.Contains(e.Details.Get("without"), gone.ID) &&
			strings.Contains(e.Details.Get("because"), "deadline") {
			left++
		}
	}
	if left != 2 {
		t.Errorf("who was left behind is recorded %d times", left)
	}

	r = newRotor(t)
	r.Node("gone")
	r.begin(x509Kind) // no deadline
	r.led(x509Kind)
	r.Now = r.Now.Add(23 * time.Hour)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationActivate)
	r.begun(func(x *identity.Rotation) { x.Ignore = []string{gone.ID} })
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationDone)
	if e := r.Audit.Find(audit.RotationChange, audit.Attempted); !strings.Contains(fmt.Sprint(e),
		"told to ignore them") {
		t.Error("it is not on record that somebody was ignored")
	}
}

// begun changes the rotation that is under way.
func (r *rotor) begun(change func(*identity.Rotation)) {
	r.T.Helper()
	x := r.rotation(x509Kind)
	rev := x.Revision
	change(&x)
	if _, err := r.State.PutRotation(r.T.Context(), r.Now, x, rev); err != nil {
		r.T.Fatal(err)
	}
}

// TestRotationNeedsTheLeader: a member that cannot make sure that it leads takes no step.
func TestRotationNeedsTheLeader(t *testing.T) {
	r := newRotor(t)
	r.begin(x509Kind)
	r.srv.cfg.ReadBarrier = func(context.Context) error {
		return fmt.Errorf("%w: it leads no longer", identity.ErrUnavailable)
	}
	rev := r.State.Revision()
	if err := r.lead(x509Kind); err == nil || !strings.Contains(err.Error(), "leads no longer") ||
		r.State.Revision() != rev {
		t.Errorf("%v", err)
	}
}

// TestScheduledRotation: prepared at half of the authority's life, active at five sixths, and without everyone before
// the end.
func TestScheduledRotation(t *testing.T) {
	r := newRotor(t)
	r.srv.cfg.Rotating.Manual = false
	old := r.Active(x509Kind)
	life := old.NotAfter.Sub(old.NotBefore)
	at := func(part float64) { r.Now = old.NotBefore.Add(time.Duration(float64(life) * part)) }
	at(0.499)
	r.led(x509Kind)
	if len(r.State.Rotations()) != 0 {
		t.Fatal("begun too soon")
	}
	at(0.501)
	r.Node("gone")
	r.led(x509Kind)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationActivate)
	if why := r.rotation(x509Kind).Why; !strings.Contains(why, "half of the life") {
		t.Error(why)
	}
	at(0.83)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationActivate)
	at(0.94)
	// it comes and goes
	r.push.RemoveSession(r.connect(identity.Agent{ID: "spiffe://example.org/countersign/agent/join/gone"}))
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationActivate)
	at(0.952)
	r.push.RemoveSession(r.connect(identity.Agent{ID: "spiffe://example.org/countersign/agent/join/gone"}))
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationRevoke) // leaving it behind is better than letting the authority expire
}

func TestScheduledRotationInTime(t *testing.T) {
	for _, manual := range []bool{false, true} {
		r := newRotor(t)
		r.srv.cfg.Rotating.Manual = manual
		old := r.Active(x509Kind)
		life := old.NotAfter.Sub(old.NotBefore)
		for _, part := range []float64{0.51, 0.6, 0.83} {
			r.Now = old.NotBefore.Add(time.Duration(float64(life) * part))
			r.led(x509Kind)
			r.led(x509Kind)
		}
		if manual {
			if len(r.State.Rotations()) != 0 {
				t.Error("begun though it is for people to do")
			}
			continue
		}
		r.at(x509Kind, identity.RotationActivate)
		r.Now = old.NotBefore.Add(time.Duration(float64(life) * 0.834))
		r.led(x509Kind)
		r.Now = r.Now.Add(ackSettle)
		r.led(x509Kind)
		r.at(x509Kind, identity.RotationDone)
	}
}

// After a rollback, the next scheduled rotation waits, but still begins before the authority expires.
func TestScheduledRotationRolledBack(t *testing.T) {
	r := newRotor(t)
	r.srv.cfg.Rotating.Manual = false
	old := r.Active(x509Kind)
	life := old.NotAfter.Sub(old.NotBefore)
	r.Now = old.NotBefore.Add(life * 51 / 100)
	r.led(x509Kind)
	r.led(x509Kind)
	ctx, trust := r.operator()
	if _, err := trust.Rollback(ctx, &adminv1.RollbackRequest{Kind: "x509"}); err != nil {
		t.Fatal(err)
	}
	r.at(x509Kind, identity.RotationRolledBack)
	r.Now = r.Now.Add(life/pauseAfter - time.Minute)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationRolledBack)
	r.Now = r.Now.Add(time.Minute)
	r.led(x509Kind)
	if x := r.rotation(x509Kind); x.Ended() {
		t.Error("never again")
	}
}

// TestRollback in each phase.
func TestRollback(t *testing.T) {
	roll := func(r *rotor, force bool) error {
		ctx, trust := r.operator()
		_, err := trust.Rollback(ctx, &adminv1.RollbackRequest{Kind: "x509", Force: force})
		return err
	}
	for _, phase := range []string{
		"none", "prepare", "activate", "activate, and the leader is quicker", "activate, and it signs meanwhile",
		"revoke", "revoke, half done", "revoke, tainted", "done",
	} {
		t.Run(phase, func(t *testing.T) {
			r := newRotor(t)
			old := r.Active(x509Kind)
			if phase != "none" {
				r.begin(x509Kind, func(x *identity.Rotation) { x.Taint = phase == "revoke, tainted" })
			}
			name, detail, _ := strings.Cut(phase, ", ")
			s := r.connect(r.Node("a"))
			switch name {
			case "activate":
				r.led(x509Kind)
			case "revoke", "done":
				r.led(x509Kind)
				r.says(s, used(old.ID, 1, time.Time{}))
				r.led(x509Kind)
				r.Now = r.Now.Add(ackSettle)
				r.led(x509Kind)
				if name == "done" {
					r.says(s)
					r.Now = r.Now.Add(ackSettle)
					r.led(x509Kind)
				}
				r.at(x509Kind, identity.RotationPhase(name))
			}
			fresh := r.rotationOrNone().New
			want := identity.RotationRolledBack
			var wantErr string
			switch phase {
			case "none", "done":
				wantErr = "no rotation"
			case "activate, and the leader is quicker":
				r.Audit.Set(func() {
					r.Audit.Before = func(e audit.Event) {
						if e.Action != audit.RotationChange || e.Details.Get("phase") != "rolledback" ||
							len(r.By(x509Kind, identity.AuthorityPrepared)) > 0 {
							return
						}
						x := r.rotation(x509Kind)
						rev := x.Revision
						x.Phase = identity.RotationRolledBack
						r.State.PutRotation(t.Context(), r.Now, x, rev)
					}
				})
			case "activate, and it signs meanwhile":
				r.Audit.Set(func() {
					r.Audit.Before = func(e audit.Event) {
						if e.Action == audit.AuthorityChange && e.Details.Get("to") == "revoked" {
							if err := r.State.ActivateAuthority(t.Context(), r.Now, x509Kind, fresh,
								false); err != nil {
								t.Error(err)
							}
						}
					}
				})
				wantErr = "run the command again"
			case "revoke", "revoke, half done":
				want = identity.RotationRevoke
			case "revoke, tainted":
				wantErr = "--force"
			}
			if detail == "half done" {
				once := errLost
				// the old one signs, and that is all
				r.State.Log.Inject(func() (lost, late error) { late, once = once, nil; return nil, late })
				if err := roll(r, false); err == nil {
					t.Fatal("it did not notice")
				}
				if err := r.lead(x509Kind); err == nil || !strings.Contains(err.Error(), "roll back") {
					t.Errorf("the leader says: %v", err)
				}
			}
			err := roll(r, false)
			r.Audit.Set(func() { r.Audit.Before = nil })
			if wantErr != "" {
				if err == nil || !strings.Contains(err.Error(), wantErr) {
					t.Fatalf("%v; want %q", err, wantErr)
				}
				if phase != "revoke, tainted" && phase != "activate, and it signs meanwhile" {
					return
				}
				if err := roll(r, true); err != nil {
					t.Fatal(err)
				}
				want = identity.RotationRevoke
			} else if err != nil {
				t.Fatal(err)
			}
			before := r.rotation(x509Kind).Revision
			for _, force := range []bool{false, true} {
				err := roll(r, force)
				if (err == nil) != (want == identity.RotationRevoke) || r.rotation(x509Kind).Revision != before {
					t.Errorf("a repeated rollback returns %v and leaves %+v, want no change", err, r.rotation(x509Kind))
				}
			}
			r.at(x509Kind, want)
			if got := r.Active(x509Kind); got.ID != old.ID || !got.TaintedAt.IsZero() && phase != "revoke, tainted" {
				t.Errorf("%s signs", got.ID)
			}
			r.srv.LoadAuthorities()
			for range 4 {
				r.says(s)
				r.led(x509Kind)
				r.Now = r.Now.Add(livesvids.AnswerTime)
			}
			if want == identity.RotationRevoke {
				r.at(x509Kind, identity.RotationDone)
				if got := r.authorityNow(x509Kind, fresh); got.State != identity.AuthorityRevoked {
					t.Errorf("the new one is %s", got.State)
				}
			}
			if len(r.By(x509Kind, identity.AuthorityPrepared)) != 0 || len(r.State.Bundle().X509) != 1 ||
				r.Active(x509Kind).ID != old.ID {
				t.Errorf("%+v", r.State.Authorities())
			}
		})
	}
}

func (r *rotor) rotationOrNone() identity.Rotation {
	x, _ := r.srv.rotation(x509Kind)
	return x
}

// TestRotateTwice: only one of two requests begins a rotation.
func TestRotateTwice(t *testing.T) {
	r := newRotor(t)
	ctx, trust := r.operator()
	if _, err := trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "x509", DryRun: true}); err != nil ||
		len(r.State.Rotations()) != 0 {
		t.Fatalf("a rehearsal: %v, %+v", err, r.State.Rotations())
	}
	if _, err := trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "x509"}); err != nil {
		t.Fatal(err)
	}
	servertest.WantCode(t, api.ToStatus(servertest.ErrOf(trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "x509"}))),
		codes.FailedPrecondition, "in progress")
	// At the same moment: each looked before the other wrote.
	r.srv.cfg.State = fixedRotation{r.State, &identity.Rotation{}} // of no kind
	servertest.WantCode(t, api.ToStatus(servertest.ErrOf(trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "x509"}))),
		codes.FailedPrecondition, "Wait for it to finish, or roll it back")
	r.srv.cfg.State = r.State
	if _, err := trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "jwt"}); err != nil {
		t.Errorf("the other kind: %v", err)
	}
}

// TestTaintNowMeanwhile: a compromise does not wait for a rotation that is under way.
func TestTaintNowMeanwhile(t *testing.T) {
	r := newRotor(t)
	ctx, trust := r.operator()
	old := r.Active(x509Kind)
	if _, err := trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "x509", Compromised: "another"}); err == nil ||
		!strings.Contains(err.Error(), old.ID) {
		t.Errorf("%v", err)
	}
	gone := r.Node("gone")
	r.begin(x509Kind, func(x *identity.Rotation) { x.Ignore = []string{"m7"} })
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationActivate)
	fresh := r.rotation(x509Kind).New
	if _, err := trust.Rotate(ctx,
		&adminv1.RotateRequest{Kind: "x509", Compromised: old.ID, Ignore: []string{"m8"}}); err != nil {
		t.Fatal(err)
	}
	if x := r.rotation(x509Kind); x.New != fresh || !x.Taint || x.AckDeadline != urgentAckDeadline ||
		x.UseDeadline != urgentUseDeadline || len(x.Ignore) != 2 || !strings.Contains(x.Why, "compromised") {
		t.Errorf("hurried: %+v", x)
	}
	r.Now = r.Now.Add(urgentAckDeadline)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationRevoke)
	if got := r.authorityNow(x509Kind, old.ID); got.State != identity.AuthorityTainted || got.Spread < time.Second {
		t.Errorf("%+v", got)
	}
	// And the one that has just come is compromised as well, while the agent that is gone keeps the first from ending.
	if _, err := trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "x509", Compromised: fresh}); err != nil {
		t.Fatal(err)
	}
	x := r.rotation(x509Kind)
	if x.Phase != identity.RotationPrepare || x.Old != fresh || x.New != "" || !strings.Contains(x.Why, old.ID) {
		t.Errorf("begun anew: %+v", x)
	}
	r.led(x509Kind)
	r.Now = r.Now.Add(urgentAckDeadline)
	r.led(x509Kind)
	if got := r.Active(x509Kind).ID; got == fresh || got == old.ID ||
		r.authorityNow(x509Kind, fresh).State != identity.AuthorityTainted ||
		r.authorityNow(x509Kind, old.ID).State != identity.AuthorityTainted {
		t.Errorf("%+v", r.State.Authorities())
	}
	_ = gone
	// The second rotation must not keep an admin from revoking the first authority sooner.
	r.at(x509Kind, identity.RotationRevoke)
	step := func(id string) *adminv1.AuthorityRequest {
		return &adminv1.AuthorityRequest{Kind: "x509", Id: id, Force: true}
	}
	for _, err := range []error{
		servertest.ErrOf(trust.RevokeAuthority(ctx, step(fresh))),
		servertest.ErrOf(trust.RevokeAuthority(ctx, step(""))),
		servertest.ErrOf(trust.PrepareAuthority(ctx, step(old.ID))),
	} {
		servertest.WantCode(t, api.ToStatus(err), codes.FailedPrecondition, "in progress")
	}
	if _, err := trust.RevokeAuthority(ctx, step(old.ID)); err != nil {
		t.Errorf("revoking the authority that is left over: %v", err)
	}
}

// TestTaintOfARotation: tainting the old authority by its ID speeds up a rotation.
func TestTaintOfARotation(t *testing.T) {
	r := newRotor(t)
	ctx, trust := r.operator()
	s := r.connect(r.Node("a"))
	if _, err := trust.TaintAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509"}); err == nil {
		t.Error("nothing is retiring")
	}
	old := r.Active(x509Kind)
	r.begin(x509Kind)
	r.led(x509Kind)
	servertest.WantCode(t, api.ToStatus(servertest.ErrOf(trust.TaintAuthority(ctx,
		&adminv1.AuthorityRequest{Kind: "x509", Id: old.ID}))), codes.FailedPrecondition, "in progress")
	r.says(s, used(old.ID, 600, time.Time{}))
	r.led(x509Kind)
	r.Now = r.Now.Add(ackSettle)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationRevoke)
	dry, err := trust.TaintAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509", Id: old.ID, DryRun: true})
	r.led(x509Kind)
	if got := r.authorityNow(x509Kind, old.ID); err != nil || !dry.DryRun || dry.Id != old.ID ||
		got.State != identity.AuthorityRetiring {
		t.Errorf("a dry run says %v, %v, and leaves the authority %s", dry, err, got.State)
	}
	if _, err := trust.TaintAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509", Id: old.ID}); err != nil {
		t.Fatal(err)
	}
	r.led(x509Kind)
	if got := r.authorityNow(x509Kind, old.ID); got.State != identity.AuthorityTainted || got.Spread != 2*time.Second {
		t.Errorf("%+v", got)
	}
}

// TestRotationInAToken: with keys in a token, a rotation never reuses the current key.
func TestRotationInAToken(t *testing.T) {
	r := newRotor(t)
	ctx, trust := r.operator()
	key, _ := servertest.NewKey(t)
	r.srv.cfg.Keys.X509Key = r.keyAt(key, "pkcs11:object=same")
	r.srv.cfg.Keys.Open = func(a identity.Authority) (crypto.Signer, error) {
		if a.KeyURI != "" {
			return key, nil
		}
		return servertest.FakeOpen(a)
	}
	for _, other := range []func(string) bool{nil, func(string) bool { return false }} {
		r.srv.cfg.Keys.NewX509Key = other
		servertest.WantCode(t, api.ToStatus(servertest.ErrOf(trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "x509"}))),
			codes.FailedPrecondition, "ca.old_keys")
		servertest.WantCode(t,
			api.ToStatus(servertest.ErrOf(trust.PrepareAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509"}))),
			codes.FailedPrecondition, "ca.old_keys")
	}
	// Begun at a member that has another key; the leader has not.
	r.begin(x509Kind)
	before := len(r.Audit.Find(audit.AuthorityCreate, audit.Attempted))
	if err := r.lead(x509Kind); err == nil || !strings.Contains(err.Error(), "ca.old_keys") {
		t.Errorf("%v", err)
	}
	if len(r.Audit.Find(audit.AuthorityCreate, audit.Attempted)) != before ||
		len(r.By(x509Kind, identity.AuthorityPrepared)) != 0 {
		t.Error("an authority with the same key")
	}
	r.srv.cfg.Keys.NewX509Key = func(uri string) bool { return true }
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationActivate)
	if got := r.By(x509Kind, identity.AuthorityPrepared); len(got) != 1 || got[0].KeyURI != "pkcs11:object=same" {
		t.Errorf("%+v", got)
	}
	if _, err := trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "jwt"}); err != nil {
		t.Errorf("a JWT key is not in the token: %v", err)
	}
	// Nor does it sign before this member can open it.
	r.Now = r.Now.Add(time.Hour)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationActivate)
	wire := r.srv.rotationToWire(ctx, r.rotation(x509Kind))
	if wire.Gate == nil || len(wire.Gate.Waiting) != 1 ||
		!strings.Contains(wire.Gate.Waiting[0].Because, "cannot use the new authority's key") {
		t.Errorf("%v", wire)
	}
}

func TestSealedKeyBesideATokenIsReported(t *testing.T) {
	r := newRotor(t)
	expect := func(when string, want bool) {
		t.Helper()
		x := checks.Report{Now: r.Now}
		r.srv.ExamineAuthorities(t.Context(), &x)
		if got := strings.Contains(fmt.Sprint(x.Findings), "key is still stored in the members"); got != want {
			t.Errorf("%s: check finds %v, want a finding about ca.key = %v", when, x.Findings, want)
		}
	}
	expect("without ca.key", false)
	key, _ := servertest.NewKey(t)
	r.srv.cfg.Keys.X509Key = r.keyAt(key, "pkcs11:object=root")
	expect("with ca.key", true)
	r.begin(x509Kind)
	expect("during the rotation", false)
}

// TestByHand: each step is refused while somebody would be left behind, and says who; --ignore and --force are on
// record.
func TestByHand(t *testing.T) {
	r := newRotor(t)
	ctx, trust := r.operator()
	gone := r.Node("gone")
	p, err := trust.PrepareAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509"})
	if err != nil || p.State != "prepared" || p.Gate.Open {
		t.Fatalf("%v, %v", p, err)
	}
	servertest.WantCode(t,
		api.ToStatus(servertest.ErrOf(trust.PrepareAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509"}))),
		codes.AlreadyExists, p.Id)
	activate := func(req *adminv1.AuthorityRequest) error {
		req.Kind = "x509"
		return api.ToStatus(servertest.ErrOf(trust.ActivateAuthority(ctx, req)))
	}
	servertest.WantCode(t, activate(&adminv1.AuthorityRequest{}), codes.FailedPrecondition, gone.ID,
		"--ignore", "--force")
	r.Now = r.Now.Add(ackSettle)
	if dry, err := trust.ActivateAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509", DryRun: true}); err != nil ||
		dry.Gate.Open || len(dry.Gate.Waiting) != 1 || !dry.DryRun || !strings.Contains(dry.Refusal, "waiting for 1") {
		t.Errorf("%v, %v", dry, err)
	}
	servertest.WantCode(t, activate(&adminv1.AuthorityRequest{Ignore: []string{"spiffe://example.org/another"}}),
		codes.FailedPrecondition, gone.ID)
	servertest.WantCode(t, activate(&adminv1.AuthorityRequest{Id: "unknown"}), codes.NotFound, p.Id)
	servertest.WantCode(t, activate(&adminv1.AuthorityRequest{Id: strings.Repeat("x", rpc.MaxKeyID+1)}),
		codes.InvalidArgument, "bytes")
	servertest.WantCode(t, activate(&adminv1.AuthorityRequest{Ignore: []string{strings.Repeat("x", 2049)}}),
		codes.InvalidArgument, "2049")
	old := r.Active(x509Kind)
	if err := activate(&adminv1.AuthorityRequest{Ignore: []string{gone.ID}}); err != nil {
		t.Fatal(err)
	}
	r.srv.LoadAuthorities()
	revoke := func(req *adminv1.AuthorityRequest) error {
		req.Kind = "x509"
		return api.ToStatus(servertest.ErrOf(trust.RevokeAuthority(ctx, req)))
	}
	servertest.WantCode(t, revoke(&adminv1.AuthorityRequest{}), codes.FailedPrecondition, gone.ID)
	if r.authorityNow(x509Kind, old.ID).State != identity.AuthorityRetiring {
		t.Error("revoked all the same")
	}
	servertest.WantCode(t, revoke(&adminv1.AuthorityRequest{Id: p.Id}), codes.FailedPrecondition, "active")
	if err := revoke(&adminv1.AuthorityRequest{Force: true}); err != nil ||
		r.authorityNow(x509Kind, old.ID).State != identity.AuthorityRevoked {
		t.Errorf("%v", err)
	}
}

// TestRotationRequests: invalid requests are refused.
func TestRotationRequests(t *testing.T) {
	r := newRotor(t)
	ctx, trust := r.operator()
	many := make([]string, identity.MaxIgnored+1)
	for i := range many {
		many[i] = fmt.Sprint("agent-", i)
	}
	for name, req := range map[string]*adminv1.RotateRequest{
		"Use x509 or jwt": {Kind: "wit"},
		"limit is 1000":   {Kind: "x509", Ignore: many},
		"0 bytes":         {Kind: "x509", Ignore: []string{""}},
		"deadline":        {Kind: "x509", AckDeadline: durationpb.New(-time.Second)},
		"the deadline":    {Kind: "x509", UseDeadline: &durationpb.Duration{Seconds: 1, Nanos: -1}},
	} {
		servertest.WantCode(t, api.ToStatus(servertest.ErrOf(trust.Rotate(ctx, req))), codes.InvalidArgument, name)
	}
	servertest.WantCode(t, api.ToStatus(servertest.ErrOf(trust.ChangeRotation(ctx, &adminv1.ChangeRotationRequest{
		Kind: "x509", Ignore: []string{"m2"},
	}))), codes.FailedPrecondition, "no rotation")
	servertest.WantCode(t,
		api.ToStatus(servertest.ErrOf(trust.GetRotation(ctx, &adminv1.RotationRequest{Kind: "wit"}))),
		codes.InvalidArgument, "wit")
	if _, err := trust.Rotate(ctx, &adminv1.RotateRequest{
		Kind: "x509", Ignore: []string{"b", "a", "b"}, AckDeadline: durationpb.New(0),
	}); err != nil {
		t.Fatal(err)
	}
	got, err := trust.ChangeRotation(ctx, &adminv1.ChangeRotationRequest{
		Kind: "x509", Ignore: []string{"c"}, UseDeadline: durationpb.New(time.Hour),
	})
	if err != nil || strings.Join(got.Ignore, " ") != "a b c" || r.rotation(x509Kind).UseDeadline != time.Hour ||
		r.rotation(x509Kind).AckDeadline != 0 {
		t.Errorf("%v, %v", got, err)
	}
	if len(r.State.Rotations()) != 1 {
		t.Errorf("%+v", r.State.Rotations())
	}
}

// TestAckBounds: an Ack is limited in the number and length of authority IDs, and cannot acknowledge a future bundle.
func TestAckBounds(t *testing.T) {
	r := newRotor(t)
	s := r.connect(r.Node("a"))
	var uses []*nodev1.Ack_Use
	for i := range livesvids.MaxUses + 1 {
		uses = append(uses, used(fmt.Sprint("authority-", i), 1, time.Time{}))
	}
	if err := r.push.HandleAck(s, &nodev1.Ack{Tells: true, Uses: uses}); err == nil ||
		!strings.Contains(err.Error(), "the limit is 64") {
		t.Errorf("%v", err)
	}
	if err := r.push.HandleAck(s, &nodev1.Ack{
		Tells: true, Uses: []*nodev1.Ack_Use{used(strings.Repeat("x", rpc.MaxKeyID+1), 1, time.Time{})},
	}); err == nil || !strings.Contains(err.Error(), "bytes") {
		t.Errorf("%v", err)
	}
	if r.push.Parties("", 0, r.Now)[0].ReportsUse {
		t.Error("some of it was taken")
	}
	if err := r.push.HandleAck(s, &nodev1.Ack{
		Tells: true, Uses: uses[:livesvids.MaxUses], Since: timestamppb.New(r.Now.Add(1000 * time.Hour)),
	}); err != nil {
		t.Error(err)
	}
}

// TestManyWatchOneCensus: watchers cannot cause a census as often as they like.
func TestManyWatchOneCensus(t *testing.T) {
	r := newRotor(t)
	asked := 0
	r.Other("m2", func(*memberv1.ReportResponse_Self) { asked++ })
	r.begin(x509Kind)
	r.led(x509Kind)
	ctx, trust := r.operator()
	began := time.Now()
	asked = 0
	for range 50 {
		got, err := trust.GetRotation(ctx, &adminv1.RotationRequest{Kind: "x509"})
		if err != nil || len(got.Rotations) != 1 || len(got.Rotations[0].Gate.GetWaiting()) == 0 {
			t.Fatalf("%v, %v", got, err)
		}
	}
	if most := int(time.Since(began)/rotatePoll) + 1; asked > most {
		t.Errorf("another member was asked %d times", asked)
	}
	asked = 0
	if _, err := trust.ChangeRotation(ctx,
		&adminv1.ChangeRotationRequest{Kind: "x509", Ignore: []string{"m2"}}); err != nil || asked != 1 {
		t.Errorf("after a change it is asked anew: %v, %d", err, asked)
	}
}

// TestRotationPassesMembersByName: a deadline applies to agents. A rotation skips a member only if it is named, or if
// keeping the old authority would be worse.
func TestRotationPassesMembersByName(t *testing.T) {
	for name, row := range map[string]struct {
		edit func(*identity.Rotation)
		want identity.RotationPhase
	}{
		"a deadline":           {func(*identity.Rotation) {}, identity.RotationActivate},
		"named":                {func(x *identity.Rotation) { x.Ignore = []string{"m2"} }, identity.RotationDone},
		"compromised":          {func(x *identity.Rotation) { x.Compromised = true }, identity.RotationRevoke},
		"it is about to end":   {func(x *identity.Rotation) { x.NotBefore = x.StartedAt }, identity.RotationRevoke},
		"another one is named": {func(x *identity.Rotation) { x.Ignore = []string{"m3"} }, identity.RotationActivate},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRotor(t)
			// and nobody is there
			if err := r.State.PutMember(t.Context(), identity.Member{ID: "m2", Address: "m2:1"}); err != nil {
				t.Fatal(err)
			}
			r.begin(x509Kind, func(x *identity.Rotation) { x.AckDeadline = time.Hour; row.edit(x) })
			r.led(x509Kind)
			r.Now = r.Now.Add(2 * time.Hour)
			r.led(x509Kind)
			r.at(x509Kind, row.want)
		})
	}
}

// A rotation that needs an operator is reported, and a merely slow one is not.
func TestExamineRotations(t *testing.T) {
	var rotation identity.Rotation
	w := newWorld(t, func(c *Config) {
		c.Rotating.Enabled, c.State = true, fixedRotation{c.State, &rotation}
	}) // not started: its leader would see to the rotation
	if err := w.State.PutMember(servertest.Context(t), identity.Member{ID: "m1", Address: "127.0.0.1:1"}); err != nil {
		t.Fatal(err)
	}
	w.State.Install(func(s *storetest.Snapshot) {
		s.PutAuthority(identity.Authority{
			ID: "next", Kind: identity.AuthorityX509, State: identity.AuthorityPrepared, Sequence: 50,
		})
	})
	ctx := servertest.Context(t)
	stuck := func(phase identity.RotationPhase, age time.Duration) (out []string) {
		rotation = identity.Rotation{
			Kind: identity.AuthorityX509, New: "next", Phase: phase, StartedAt: time.Now().Add(-age),
			PhaseAt: time.Now().Add(-age),
		}
		x := &checks.Report{Now: time.Now()}
		w.srv.ExamineRotations(ctx, x)
		for _, f := range x.Findings {
			out = append(out, f.Severity+" "+f.Where+": "+f.What)
		}
		return out
	}
	if got := stuck(identity.RotationActivate, time.Minute); len(got) != 0 {
		t.Errorf("a new one: %q", got)
	}
	if got := stuck(identity.RotationActivate, 2*time.Hour); len(got) != 1 ||
		!strings.Contains(got[0], "in phase activate for 120 minutes, and is waiting for m1") {
		t.Errorf("an old one: %q", got)
	}
	ctx = skipmembers.Alone(ctx) // another member was asked
	if got := stuck(identity.RotationActivate, 2*time.Hour); len(got) != 0 {
		t.Errorf("an old one, for another member: %q, want nothing", got)
	}
	w.srv.rotations.setProblem(identity.AuthorityX509, "the key cannot be made")
	if got := stuck(identity.RotationActivate, time.Minute); len(got) != 1 ||
		!strings.Contains(got[0], "the key cannot be made") {
		t.Errorf("one that fails: %q", got)
	}
	if got := stuck(identity.RotationDone, time.Minute); len(got) != 0 {
		t.Errorf("one that has ended: %q", got)
	}
}

// Only countersign dev hurries a rotation, and there an operator's own deadline still counts.
func TestQuickRotation(t *testing.T) {
	for _, c := range []struct {
		quick, taint    bool
		given, ack, use time.Duration
	}{
		{false, false, 0, defaultAckDeadline, 0},
		{true, true, 0, quickAckDeadline, quickUseDeadline},
		{true, false, time.Hour, quickAckDeadline, time.Hour},
	} {
		r := newRotor(t)
		r.srv.cfg.Rotating.Quick = c.quick
		req := &adminv1.RotateRequest{Kind: "x509"}
		if c.given > 0 {
			req.UseDeadline = durationpb.New(c.given)
		}
		if _, err := r.srv.Rotate(t.Context(), req); err != nil {
			t.Fatal(err)
		}
		if got := r.rotation(x509Kind); got.Taint != c.taint || got.AckDeadline != c.ack || got.UseDeadline != c.use {
			t.Errorf("%+v: %+v", c, got)
		}
	}
}

func TestStuckRotationNamesItsCheck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRotor(t)
		r.begin(jwtKind)
		r.Audit.Set(func() { r.Audit.Down = servertest.ErrAuditDown })
		var supervisor task.Supervisor
		go r.srv.LeadRotations(supervisor.Context(t.Context()))
		time.Sleep(task.ReportAfter + time.Second)
		if got := supervisor.Failing(); len(got) != 1 || got[0].ReportedBy != "rotation" {
			t.Errorf("failing = %+v, want one task that the check rotation reports", got)
		}
	})
}
