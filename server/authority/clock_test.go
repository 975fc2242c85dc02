package authority

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/cluster/clock"
	"countersign.io/countersign/server/servertest"
)

const year = 365 * 24 * time.Hour

// byAge has authorities replaced by their age.
func (r *rotor) byAge() { r.srv.cfg.Rotating.Manual = false }

// ids are the authorities with their states, and whether their keys are there.
func (r *rotor) ids() string {
	var out []string
	for _, a := range r.State.Authorities() {
		out = append(out, fmt.Sprint(a.Kind, " ", a.ID[:8], " ", a.State, " ", len(a.SealedKey) > 0))
	}
	return strings.Join(out, ", ")
}

// TestLeaderAheadOfItsTime: a leader whose clock jumps a year neither removes nor creates anything, and continues
// normally once the clock is right.
func TestLeaderAheadOfItsTime(t *testing.T) {
	for _, d := range []time.Duration{year, 10 * year, -year} {
		r := newRotor(t)
		r.byAge()
		r.says(r.connect(r.Node("a")))
		asked := r.Crowd(nil)
		look := func() {
			for range 5 {
				for _, kind := range []identity.AuthorityKind{x509Kind, jwtKind} {
					_, _ = r.srv.leadRotation(t.Context(), kind)
					r.srv.LoadAuthorities()
				}
				_ = r.clock.Sweep(t.Context())
				if err := r.srv.ShortenKeysBelow(t.Context()); err != nil {
					t.Fatal(err)
				}
				r.Now = r.Now.Add(time.Minute)
			}
		}
		before := r.ids()
		for _, kind := range []identity.AuthorityKind{x509Kind, jwtKind} {
			r.led(kind)
		}
		if *asked != 0 {
			t.Errorf("%d questions though nothing is due", *asked)
		}
		r.Jump(d)
		look()
		if got := r.ids(); got != before || len(r.State.Rotations()) != 0 || r.Sweeps.Load() != 0 {
			t.Errorf("%v: %s; %d rotations, %d sweeps; before: %s",
				d, got, len(r.State.Rotations()), r.Sweeps.Load(), before)
		}
		if said := fmt.Sprint(r.srv.Degraded()); !strings.Contains(said, "m1: its clock is") {
			t.Errorf("%v: status does not say whose clock is wrong: %s", d, said)
		}
		leads := ""
		r.Cluster.TransferLeader = func(_ context.Context, id string) error { leads = id; return nil }
		if err := r.clock.CompareTime(t.Context()); err != nil || leads != "m2" {
			t.Errorf("%v: %q is to lead, %v", d, leads, err)
		}
		r.Jump(-d)
		look()
		if got := r.ids(); got != before || r.Sweeps.Load() == 0 {
			t.Errorf("%v: after it was mended: %s, %d sweeps", d, got, r.Sweeps.Load())
		}
		if said := fmt.Sprint(r.srv.Degraded()); strings.Contains(said, "clock") {
			t.Errorf("%v: it still says %s", d, said)
		}
	}
}

// TestRotationWithAClockThatJumps: in no phase does a clock jump end a wait.
func TestRotationWithAClockThatJumps(t *testing.T) {
	for _, alone := range []bool{true, false} {
		r := newRotor(t)
		gone := r.Node("gone")
		if !alone {
			r.Crowd(nil)
		}
		old := r.Active(x509Kind)
		r.begin(x509Kind, func(x *identity.Rotation) { x.AckDeadline, x.UseDeadline = time.Hour, 2*time.Hour })
		r.led(x509Kind)
		r.led(x509Kind)
		stays := func(phase identity.RotationPhase) {
			t.Helper()
			r.Jump(30 * 24 * time.Hour)
			_ = r.lead(x509Kind)
			r.at(x509Kind, phase)
			r.Jump(-30 * 24 * time.Hour)
			r.led(x509Kind)
			r.at(x509Kind, phase)
		}
		stays(identity.RotationActivate)
		r.Now = r.Now.Add(time.Hour)
		r.led(x509Kind)
		stays(identity.RotationRevoke)
		if got := r.authorityNow(x509Kind, old.ID); got.State != identity.AuthorityRetiring || len(got.SealedKey) == 0 {
			t.Errorf("alone %t: %s (%s is away): %s", alone, old.ID, gone.ID, got.State)
		}
		// A deadline that this leader has watched go by is over, whatever the clock says.
		r.Jump(-30 * 24 * time.Hour)
		r.Now = r.Now.Add(2 * time.Hour)
		r.led(x509Kind)
		r.at(x509Kind, identity.RotationDone)
	}
}

// TestAloneWithAClockThatJumps: a member that has nobody to ask may add an authority, and keeps the old one and its
// key. Once the clock
// is right the old one signs again.
func TestAloneWithAClockThatJumps(t *testing.T) {
	r := newRotor(t)
	r.byAge()
	a := r.Node("a")
	r.says(r.connect(a))
	r.Now = r.Now.Add(2 * clock.SteadyTime) // it has run for a while
	if _, err := r.clock.KnownTime(t.Context()); err != nil {
		t.Fatal(err)
	}
	for _, kind := range []identity.AuthorityKind{x509Kind, jwtKind} {
		old := r.Active(kind)
		r.Jump(2 * year)
		for range 40 { // days
			_ = r.lead(kind)
			_ = r.clock.Sweep(t.Context())
			r.Now = r.Now.Add(time.Hour)
		}
		if got := r.authorityNow(kind, old.ID); got.State != identity.AuthorityRetiring || len(got.SealedKey) == 0 ||
			r.Active(kind).ID == old.ID {
			t.Fatalf("%s: %s", kind, r.ids())
		}
		if r.Sweeps.Load() != 0 {
			t.Error("something was swept")
		}
		said := fmt.Sprint(r.srv.Degraded())
		if !strings.Contains(said, "countersign cluster confirm-time DATE") {
			t.Errorf("status does not say what to type: %s", said)
		}
		r.Jump(-2 * year)
		_ = r.lead(kind)
		if got := r.Active(kind); got.ID != old.ID {
			t.Errorf("%s: the old one does not sign again: %s", kind, r.ids())
		}
		if said := fmt.Sprint(r.srv.Degraded()); strings.Contains(said, "confirm-time") {
			t.Errorf("it still says %s", said)
		}
		r.Now = r.Now.Add(26 * time.Hour)
		r.led(kind)
		r.at(kind, identity.RotationDone)
		r.Active(kind)
	}
}

// TestAgentsSeenByAClockThatJumps: clock jumps do not change when a member last saw an agent, or when it started.
func TestAgentsSeenByAClockThatJumps(t *testing.T) {
	r := newRotor(t)
	a := r.Node("a")
	began := r.clock.StartedAt()
	s := r.connect(a)
	r.Now = r.Now.Add(time.Hour)
	r.push.RemoveSession(s)
	left := r.Now
	for _, d := range []time.Duration{year, -2 * year, year} {
		r.Jump(d)
		r.census.OwnReport(x509Kind, "")
	}
	r.Now = r.Now.Add(time.Minute)
	got := r.census.OwnReport(x509Kind, "")
	if len(got.Parties) != 1 || !got.Parties[0].Seen.Equal(left) || !got.StartedAt.Equal(began) {
		t.Errorf("%+v; it left at %v, and the member runs since %v", got, left, began)
	}
}

// TestKeysBelowStay: the JWT keys of a cluster below do not leave the bundle because a clock is wrong, the leader's or
// that of the member
// that the cluster is connected to.
func TestKeysBelowStay(t *testing.T) {
	r := newRotor(t)
	r.Crowd(nil)
	const below = "spiffe://example.org/below"
	e := identity.Entry{
		ID: "below", SPIFFEID: below, Selectors: []identity.Selector{"k8s:cluster:c1", "k8s:ns:ca"}, Downstream: true,
		ExpiresAt: r.Now.Add(30 * 24 * time.Hour),
	}
	if _, err := r.State.CreateEntry(t.Context(), r.Now, e); err != nil {
		t.Fatal(err)
	}
	_, pub := servertest.NewKey(t)
	msg := &downstreamv1.Keys{
		Keys: []*downstreamv1.Keys_Key{
			{Kid: "k1", PublicKey: pub, NotAfter: timestamppb.New(r.Now.Add(200 * 24 * time.Hour))},
		},
	}
	f, err := r.srv.foreignKeys(below, msg)
	if err != nil || len(f.JWT) != 1 {
		t.Fatalf("%+v, %v", f, err)
	}
	if err := r.State.PutForeign(t.Context(), f); err != nil {
		t.Fatal(err)
	}
	for _, d := range []time.Duration{year, -3 * year} {
		r.Jump(d)
		if err := r.srv.ShortenKeysBelow(t.Context()); err != nil {
			t.Fatal(err)
		}
		if got := r.State.Foreign(); len(got) != 1 || !got[0].JWT[0].NotAfter.Equal(f.JWT[0].NotAfter) {
			t.Errorf("%v: the leader has %+v, was %+v", d, got, f)
		}
		if got, err := r.srv.foreignKeys(below, msg); err != nil || len(got.JWT) != 1 ||
			!got.JWT[0].NotAfter.Equal(f.JWT[0].NotAfter) {
			t.Errorf("%v: told once more it is %+v, was %+v: %v", d, got, f, err)
		}
		r.Jump(-d)
	}
	if err := r.State.DeleteEntry(t.Context(), e.ID); err != nil {
		t.Fatal(err)
	}
	r.Jump(-3 * year)
	if err := r.srv.ShortenKeysBelow(t.Context()); err != nil {
		t.Fatal(err)
	}
	r.Jump(3 * year)
	if err := r.srv.ShortenKeysBelow(t.Context()); err != nil {
		t.Fatal(err)
	}
	if got := r.State.Foreign(); len(got) != 1 ||
		!got[0].JWT[0].NotAfter.Equal(r.Now.Add(identity.MaxJWTTL).UTC().Truncate(time.Second)) {
		t.Errorf("its entry is gone, and it has %+v at %v", got, r.Now)
	}
}

// belowUpper is a cluster below another CA that goes by the same clock.
func belowUpper(t *testing.T) (*rotor, *servertest.Upstream, *upstreamLoop) {
	t.Helper()
	up := servertest.NewUpstream(t)
	r := newRotor(t, func(c *Config) { c.Upstream = up })
	up.Now = r.srv.cfg.Now
	r.byAge()
	r.Crowd(nil)
	return r, up, &upstreamLoop{Service: r.srv, up: up, since: map[string]time.Time{}}
}

// TestUpstreamAndAClockThatJumps: a wrong clock does not make the leader request, drop or activate an authority.
func TestUpstreamAndAClockThatJumps(t *testing.T) {
	r, up, u := belowUpper(t)
	jumps := func(what string) {
		t.Helper()
		before, signed := r.ids(), up.Signings()
		for _, d := range []time.Duration{year, 10 * year, -year} {
			r.Jump(d)
			for range 5 {
				u.step(t.Context())
				r.Now = r.Now.Add(time.Second)
			}
			r.Jump(-d)
		}
		if got := r.ids(); got != before || up.Signings() != signed {
			t.Errorf("%s: %s; before: %s; it signed %d", what, got, before, up.Signings()-signed)
		}
	}
	u.step(t.Context())
	first := r.Active(x509Kind)
	jumps("one signs")
	r.Now = r.Now.Add(first.NotAfter.Sub(first.NotBefore) * 2 / 3)
	r.Other("m2", func(s *memberv1.ReportResponse_Self) { s.BundleSequence = 0 }) // it has to hear of it
	u.step(t.Context())
	if len(r.By(x509Kind, identity.AuthorityPrepared)) != 1 {
		t.Fatalf("it was not renewed: %s", r.ids())
	}
	jumps("another is prepared")
	r.Now = r.Now.Add(400 * 24 * time.Hour) // everybody was off
	for range 5 {
		u.step(t.Context())
	}
	if a := r.Active(x509Kind); whyUnusable(&a, r.Now) != "" {
		t.Errorf("after the end: %s", r.ids())
	}
}

// TestUpstreamAndAClockSetRight: correcting a fast clock during a poll does not activate an authority that some party
// lacks.
func TestUpstreamAndAClockSetRight(t *testing.T) {
	r, _, u := belowUpper(t)
	u.step(t.Context())
	first := r.Active(x509Kind)
	r.Now = r.Now.Add(first.NotAfter.Sub(first.NotBefore) * 2 / 3)
	r.Other("m2", func(s *memberv1.ReportResponse_Self) { s.BundleSequence = 0 }) // it has to hear of it
	u.step(t.Context())
	prepared := r.By(x509Kind, identity.AuthorityPrepared)
	if len(prepared) != 1 {
		t.Fatalf("it was not renewed: %s", r.ids())
	}
	r.Now = r.Now.Add(time.Second)
	ahead := first.NotAfter.Sub(r.Now) - lastMoment/2
	r.Jump(ahead)
	health := r.Cluster.Health
	set := false
	r.Cluster.Health = func(ctx context.Context) ([]peers.MemberHealth, error) {
		if !set {
			set = true
			r.Jump(-ahead)
		}
		return health(ctx)
	}
	u.step(t.Context())
	if got := r.Active(x509Kind); !set || got.ID != first.ID {
		t.Errorf("the clock was set: %v; there are %s", set, r.ids())
	}
}
