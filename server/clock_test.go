package server

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
)

const year = 365 * 24 * time.Hour

// jump sets the clock, and no time passes.
func (r *rotor) jump(d time.Duration) { r.now, r.off = r.now.Add(d), r.off+d }

// crowd makes the member one of several that vote: their clocks are right but for what off says, and one in silent does not answer.
// It counts how often they are asked.
func (r *rotor) crowd(off map[string]time.Duration, silent ...string) *int {
	r.t.Helper()
	asked := new(int)
	members := []MemberStatus{{ID: "m1", Voter: true, Leader: true}, {ID: "m2", Voter: true}, {ID: "m3", Voter: true}}
	for _, m := range members[1:] {
		r.other(m.ID, nil)
	}
	r.srv.cfg.Cluster.Members = func() []MemberStatus { return members }
	r.srv.cfg.Cluster.Health = func(context.Context) ([]MemberHealth, error) {
		*asked++
		var out []MemberHealth
		for _, m := range members {
			now := r.now.Add(-r.off + off[m.ID])
			if m.ID == "m1" {
				now = r.now
			}
			info, err := MemberInfo{Version: "test", Level: 2, Issuing: true, Now: now}.Marshal()
			if err != nil {
				return nil, err
			}
			out = append(out, MemberHealth{MemberStatus: m, Reachable: !slices.Contains(silent, m.ID), Info: info})
		}
		return out, nil
	}
	return asked
}

// byAge has authorities replaced by their age.
func (r *rotor) byAge() { r.srv.cfg.Rotating.Manual = false }

// ids are the authorities with their states, and whether their keys are there.
func (r *rotor) ids() string {
	var out []string
	for _, a := range r.state.Authorities() {
		out = append(out, fmt.Sprint(a.Kind, " ", a.ID[:8], " ", a.State, " ", len(a.SealedKey) > 0))
	}
	return strings.Join(out, ", ")
}

func (r *rotor) swept() int {
	return int(r.sweeps.Load())
}

// TestClocksOfMembers: who agrees with whom, and whose clock is called wrong.
func TestClocksOfMembers(t *testing.T) {
	const h = time.Hour
	for _, c := range []struct {
		name   string
		off    map[string]time.Duration // of those that told; m1 asks
		voters int
		jumped time.Duration // of m1
		err    string        // empty: the time is known
		wrong  string        // members whose clock is called wrong
		by     string        // who contradicts m1
	}{
		{"all agree", map[string]time.Duration{"m1": 0, "m2": time.Second, "m3": -time.Minute}, 3, 0, "", "", ""},
		{"one is off", map[string]time.Duration{"m1": 0, "m2": 0, "m3": h}, 3, 0, "", "m3", ""},
		{"one does not answer", map[string]time.Duration{"m1": 0, "m3": 0}, 3, 0, "", "", ""},
		{"this one is off", map[string]time.Duration{"m1": 0, "m2": -year, "m3": -year}, 3, 0, "m1: its clock is 8760h0m0s ahead of that of m2", "m1", "m2"},
		{"this one is behind", map[string]time.Duration{"m1": 0, "m2": h, "m3": h}, 3, 0, "m1: its clock is 1h0m0s behind that of m2", "m1", "m2"},
		{"all three differ", map[string]time.Duration{"m1": 0, "m2": h, "m3": 2 * h}, 3, 0, "m3: its clock is 2h0m0s ahead of that of m1, and no majority", "m2 m3", ""},
		{"two differ", map[string]time.Duration{"m1": 0, "m2": -h}, 2, 0, "m2: its clock is 1h0m0s behind that of m1, and no majority", "m2", ""},
		{"nobody else answers", map[string]time.Duration{"m1": 0}, 3, 0, "fewer than half", "", ""},
		{"one without a vote agrees", map[string]time.Duration{"m1": 0, "m4": 0}, 3, 0, "fewer than half", "", ""},
		{"this one has jumped, and one answers", map[string]time.Duration{"m1": 0, "m3": -year}, 3, year, "m1: its clock is 8760h0m0s ahead of that of m3", "m1", "m3"},
		{"this one has jumped, and the one that answers is off as well", map[string]time.Duration{"m1": 0, "m3": -time.Hour}, 3, year, "m3: its clock is 1h0m0s behind that of m1, and no majority", "m3", ""},
		{"all have jumped, as their host did", map[string]time.Duration{"m1": 0, "m2": 0, "m3": 0}, 3, year, "", "", ""},
		{"a few minutes", map[string]time.Duration{"m1": 0, "m2": clocksApart}, 2, 0, "", "", ""},
		{"a few minutes more", map[string]time.Duration{"m1": 0, "m2": clocksApart + time.Second}, 2, 0, "m2: its clock is", "m2", ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			k := clocks{self: "m1", off: c.off, voters: []string{"m1", "m2", "m3"}[:c.voters], jumped: c.jumped}
			differs, err := k.judge()
			if (err == nil) != (c.err == "") || err != nil && !strings.Contains(err.Error(), c.err) || differs != (c.err != "" && c.wrong != "") {
				t.Errorf("%v, %t; want %q", err, differs, c.err)
			}
			var wrong []string
			for _, id := range []string{"m1", "m2", "m3", "m4"} {
				if k.wrong(id) != "" {
					wrong = append(wrong, id)
				}
			}
			if strings.Join(wrong, " ") != c.wrong {
				t.Errorf("wrong are %v, want %q", wrong, c.wrong)
			}
			o, _ := err.(*outvoted)
			if (o != nil) != (c.by != "") || o != nil && o.by[0] != c.by {
				t.Errorf("outvoted: %+v", o)
			}
		})
	}
}

// TestLeaderAheadOfItsTime: a leader whose clock jumps a year takes nothing away and makes nothing, and once the clock is right
// it goes on as if nothing had been.
func TestLeaderAheadOfItsTime(t *testing.T) {
	for _, d := range []time.Duration{year, 10 * year, -year} {
		r := newRotor(t)
		r.byAge()
		r.says(r.connect(r.node("a")))
		asked := r.crowd(nil)
		look := func() {
			for range 5 {
				for _, kind := range []identity.AuthorityKind{x509Kind, jwtKind} {
					_, _ = r.srv.leadRotation(t.Context(), kind)
					r.srv.takeAuthorities()
				}
				_ = r.srv.sweep(t.Context())
				r.srv.endKeysBelow(t.Context())
				r.now = r.now.Add(time.Minute)
			}
		}
		before := r.ids()
		for _, kind := range []identity.AuthorityKind{x509Kind, jwtKind} {
			r.led(kind)
		}
		if *asked != 0 {
			t.Errorf("%d questions though nothing is due", *asked)
		}
		r.jump(d)
		look()
		if got := r.ids(); got != before || len(r.state.Rotations()) != 0 || r.swept() != 0 {
			t.Errorf("%v: %s; %d rotations, %d sweeps; before: %s", d, got, len(r.state.Rotations()), r.swept(), before)
		}
		if said := fmt.Sprint(r.srv.Degraded()); !strings.Contains(said, "m1: its clock is") {
			t.Errorf("%v: status does not say whose clock is wrong: %s", d, said)
		}
		leads := ""
		r.srv.cfg.Cluster.TransferLeader = func(_ context.Context, id string) error { leads = id; return nil }
		if err := r.srv.compareTime(t.Context()); err != nil || leads != "m2" {
			t.Errorf("%v: %q is to lead, %v", d, leads, err)
		}
		r.jump(-d)
		look()
		if got := r.ids(); got != before || r.swept() == 0 {
			t.Errorf("%v: after it was mended: %s, %d sweeps", d, got, r.swept())
		}
		if said := fmt.Sprint(r.srv.Degraded()); strings.Contains(said, "clock") {
			t.Errorf("%v: it still says %s", d, said)
		}
	}
}

// TestTimekeeper: which clocks a member without others believes.
func TestTimekeeper(t *testing.T) {
	begin := time.Date(2026, 11, 23, 12, 0, 0, 0, time.UTC)
	type step struct {
		passes, jump time.Duration
		want         string // believed, held (until it has run evenly for a while), or doubted
	}
	const day = 24 * time.Hour
	for _, c := range []struct {
		name  string
		off   time.Duration // how long it was off; below 0: it starts for the first time
		steps []step
	}{
		{"a first start", -1, []step{{0, 0, "believed"}, {2 * time.Hour, 0, "believed"}, {year, 0, "believed"}}},
		{"a first start, and the clock is set right", -1, []step{{time.Minute, -2 * time.Hour, "held"}, {time.Hour, 0, "believed"}}},
		{"a restart", time.Minute, []step{{0, 0, "believed"}}},
		{"a night off", 12 * time.Hour, []step{{0, 0, "held"}, {steadyTime - time.Minute, 0, "held"}, {time.Minute, 0, "believed"}}},
		{"a night off, and a clock in local time that is set right", 14 * time.Hour, []step{{time.Minute, -2 * time.Hour, "held"}, {steadyTime, 0, "believed"}}},
		{"two weeks off", 14 * day, []step{{0, 0, "doubted"}, {30 * day, 0, "doubted"}}},
		{"a year ahead after a restart", year, []step{{time.Minute, 0, "doubted"}, {time.Minute, -year, "believed"}}},
		{"a year behind after a restart", -year, []step{{time.Minute, 0, "doubted"}, {time.Minute, year, "believed"}}},
		{"a jump ahead", -1, []step{{2 * time.Hour, 0, "believed"}, {time.Minute, time.Hour, "doubted"}, {10 * day, 0, "doubted"}, {0, -time.Hour, "believed"}}},
		{"a jump back", -1, []step{{2 * time.Hour, 0, "believed"}, {time.Minute, -year, "doubted"}, {time.Minute, year, "believed"}}},
		{"seconds, again and again", -1, []step{{2 * time.Hour, time.Second, "believed"}, {day, time.Minute, "believed"}, {day, time.Minute, "believed"}, {day, clocksApart, "believed"}, {day, clocksApart, "believed"}}},
	} {
		t.Run(c.name, func(t *testing.T) {
			now, up := begin, time.Duration(0)
			clock := Clock{Uptime: func() time.Duration { return up }}
			if c.off != -1 {
				clock.Seen = begin.Add(-c.off)
			}
			k := newTimekeeper(clock, func() time.Time { return now })
			for i, s := range c.steps {
				now, up = now.Add(s.passes+s.jump), up+s.passes
				got := "believed"
				if at, err := k.sure(); err != nil && strings.Contains(err.Error(), "no old authority") {
					got = "doubted"
				} else if err != nil {
					got = "held"
				} else if !at.Equal(now) {
					t.Errorf("step %d: %v, want %v", i+1, at, now)
				}
				if got != s.want {
					t.Errorf("step %d: it is %s, want %s", i+1, got, s.want)
				}
			}
		})
	}
}

// TestTimeKept: a clock that is in doubt is so after a restart.
func TestTimeKept(t *testing.T) {
	now, up := time.Now(), time.Duration(0)
	var kept time.Time
	clock := Clock{Uptime: func() time.Duration { return up }, Keep: func(t time.Time) error { kept = t; return nil }}
	run := func() {
		if err := newTimekeeper(clock, func() time.Time { return now }).tend(true); err != nil {
			t.Fatal(err)
		}
	}
	run()
	if !kept.Equal(now) {
		t.Fatalf("kept %v, want %v", kept, now)
	}
	right := now
	now = now.Add(year)
	for range 3 {
		clock.Seen = kept
		run()
	}
	if !kept.Equal(right) {
		t.Errorf("kept %v of a clock that is a year ahead of %v", kept, right)
	}
}

// TestTimeHeldOverARestart: a clock that has to run evenly for a while before it is believed has to after another restart too.
func TestTimeHeldOverARestart(t *testing.T) {
	now, up := time.Now(), time.Duration(0)
	clock := Clock{Uptime: func() time.Duration { return up }, Seen: now}
	clock.Keep = func(t time.Time) error { clock.Seen = t; return nil }
	now = now.Add(3 * 24 * time.Hour) // the power was off for a minute
	for n := range 5 {
		k := newTimekeeper(clock, func() time.Time { return now })
		if _, err := k.sure(); err == nil {
			t.Fatalf("believed after %d restarts", n)
		}
		if err := k.tend(true); err != nil {
			t.Fatal(err)
		}
		now, up = now.Add(time.Minute), up+time.Minute
	}
	k := newTimekeeper(clock, func() time.Time { return now })
	now, up = now.Add(steadyTime), up+steadyTime
	if _, err := k.sure(); err != nil {
		t.Errorf("after it has run for long: %v", err)
	}
	if err := k.tend(true); err != nil || !clock.Seen.Equal(now) {
		t.Errorf("kept %v at %v, %v", clock.Seen, now, err)
	}
}

// TestLeaderThatStartedWithAWrongClock hands over, though its clock goes evenly, and asks nobody all the time while clocks agree.
func TestLeaderThatStartedWithAWrongClock(t *testing.T) {
	r := newRotor(t)
	asked, leads := r.crowd(nil), ""
	r.srv.cfg.Cluster.TransferLeader = func(_ context.Context, id string) error { leads = id; return nil }
	look := func(d time.Duration) {
		t.Helper()
		for began := r.now; r.now.Sub(began) < d; r.now = r.now.Add(clockLook) {
			r.srv.settleTime(t.Context())
			if err := r.srv.compareTime(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
	}
	if look(time.Hour); *asked != 1 || leads != "" {
		t.Errorf("asked %d times in an hour; %q is to lead", *asked, leads)
	}
	r = newRotor(t)
	r.crowd(nil)
	r.srv.cfg.Cluster.TransferLeader = func(_ context.Context, id string) error { leads = id; return nil }
	r.jump(-2 * time.Hour) // it may have been off for so long, as far as it knows
	if look(time.Minute); leads != "m2" {
		t.Errorf("%q is to lead", leads)
	}
}

// TestRotationWithAClockThatJumps: at each phase of a rotation, what is waited for is not over because a clock says so.
func TestRotationWithAClockThatJumps(t *testing.T) {
	for _, alone := range []bool{true, false} {
		r := newRotor(t)
		gone := r.node("gone")
		if !alone {
			r.crowd(nil)
		}
		old := r.active(x509Kind)
		r.begin(x509Kind, func(x *identity.Rotation) { x.AckDeadline, x.UseDeadline = time.Hour, 2*time.Hour })
		r.led(x509Kind)
		r.led(x509Kind)
		stays := func(phase identity.RotationPhase) {
			t.Helper()
			r.jump(30 * 24 * time.Hour)
			_ = r.lead(x509Kind)
			r.at(x509Kind, phase)
			r.jump(-30 * 24 * time.Hour)
			r.led(x509Kind)
			r.at(x509Kind, phase)
		}
		stays(identity.RotationActivate)
		r.now = r.now.Add(time.Hour)
		r.led(x509Kind)
		stays(identity.RotationRevoke)
		if got := r.authorityNow(x509Kind, old.ID); got.State != identity.AuthorityRetiring || len(got.SealedKey) == 0 {
			t.Errorf("alone %t: %s (%s is away): %s", alone, old.ID, gone.ID, got.State)
		}
		// A deadline that this leader has watched go by is over, whatever the clock says.
		r.jump(-30 * 24 * time.Hour)
		r.now = r.now.Add(2 * time.Hour)
		r.led(x509Kind)
		r.at(x509Kind, identity.RotationDone)
	}
}

// TestAloneWithAClockThatJumps: a member that has nobody to ask may add an authority, and keeps the old one and its key. Once the clock
// is right the old one signs again.
func TestAloneWithAClockThatJumps(t *testing.T) {
	r := newRotor(t)
	r.byAge()
	a := r.node("a")
	r.says(r.connect(a))
	r.now = r.now.Add(2 * steadyTime) // it has run for a while
	if _, err := r.srv.knownTime(t.Context()); err != nil {
		t.Fatal(err)
	}
	for _, kind := range []identity.AuthorityKind{x509Kind, jwtKind} {
		old := r.active(kind)
		r.jump(2 * year)
		for range 40 { // days
			_ = r.lead(kind)
			_ = r.srv.sweep(t.Context())
			r.now = r.now.Add(time.Hour)
		}
		if got := r.authorityNow(kind, old.ID); got.State != identity.AuthorityRetiring || len(got.SealedKey) == 0 || r.active(kind).ID == old.ID {
			t.Fatalf("%s: %s", kind, r.ids())
		}
		if r.swept() != 0 {
			t.Error("something was swept")
		}
		said := fmt.Sprint(r.srv.Degraded())
		if !strings.Contains(said, "countersign cluster confirm-time DATE") {
			t.Errorf("status does not say what to type: %s", said)
		}
		r.jump(-2 * year)
		_ = r.lead(kind)
		if got := r.active(kind); got.ID != old.ID {
			t.Errorf("%s: the old one does not sign again: %s", kind, r.ids())
		}
		if said := fmt.Sprint(r.srv.Degraded()); strings.Contains(said, "confirm-time") {
			t.Errorf("it still says %s", said)
		}
		r.now = r.now.Add(26 * time.Hour)
		r.led(kind)
		r.at(kind, identity.RotationDone)
		r.active(kind)
	}
}

// TestConfirmTime: an operator's word ends the doubt, if it is the clock's.
func TestConfirmTime(t *testing.T) {
	r := newRotor(t)
	var kept []time.Time
	r.srv.clock.keep = func(t time.Time) error { kept = append(kept, t); return nil }
	r.now = r.now.Add(2 * steadyTime)
	ctx, _ := r.operator()
	srv := clockService{Server: r.srv}
	confirm := func(date string) error {
		return api.ToStatus(errOf(srv.ConfirmTime(ctx, &adminv1.ConfirmTimeRequest{Date: date})))
	}
	if _, err := r.srv.knownTime(ctx); err != nil {
		t.Fatal(err)
	}
	today := r.now.UTC()
	r.jump(year)
	wantCode(t, confirm(today.Format(time.DateOnly)), codes.FailedPrecondition, today.Format(time.DateOnly), r.now.UTC().Format(time.RFC3339))
	for _, bad := range []string{"", "today", "2026-13-01", r.now.Format(time.RFC3339)} {
		wantCode(t, confirm(bad), codes.InvalidArgument, "2006-01-02")
	}
	wantCode(t, confirm(r.now.UTC().AddDate(0, 0, 2).Format(time.DateOnly)), codes.FailedPrecondition)
	wantCode(t, confirm(r.now.UTC().AddDate(0, 0, -2).Format(time.DateOnly)), codes.FailedPrecondition)
	if _, err := r.srv.knownTime(ctx); err == nil {
		t.Error("a word that was refused ended the doubt")
	}
	if err := confirm(r.now.UTC().AddDate(0, 0, 1).Format(time.DateOnly)); err != nil { // somebody east of here
		t.Error(err)
	}
	if now, err := r.srv.knownTime(ctx); err != nil || !now.Equal(r.now) || len(kept) != 1 || !kept[0].Equal(r.now) {
		t.Errorf("%v, %v, kept %v", now, err, kept)
	}
	r.crowd(map[string]time.Duration{"m2": time.Hour, "m3": 3 * time.Hour})
	wantCode(t, confirm(r.now.UTC().Format(time.DateOnly)), codes.FailedPrecondition, "m2", "m3", "no word stands for that")
}

// TestAgentsSeenByAClockThatJumps: a member whose clock was ahead for a while remembers whom it has seen, and since when it knows.
func TestAgentsSeenByAClockThatJumps(t *testing.T) {
	r := newRotor(t)
	a := r.node("a")
	began := r.srv.clock.startedAt()
	s := r.connect(a)
	r.now = r.now.Add(time.Hour)
	r.srv.hub.remove(s)
	left := r.now
	for _, d := range []time.Duration{year, -2 * year, year} {
		r.jump(d)
		r.srv.ownReport(x509Kind, "")
	}
	r.now = r.now.Add(time.Minute)
	got := r.srv.ownReport(x509Kind, "")
	if len(got.parties) != 1 || !got.parties[0].seen.Equal(left) || !got.startedAt.Equal(began) {
		t.Errorf("%+v; it left at %v, and the member runs since %v", got, left, began)
	}
}

// TestClusterStatusNamesWrongClocks: by how much, and whose.
func TestClusterStatusNamesWrongClocks(t *testing.T) {
	r := newRotor(t)
	r.crowd(map[string]time.Duration{"m3": -time.Hour})
	because := func() map[string]string {
		res, err := adminService{Server: r.srv}.ClusterStatus(t.Context(), nil)
		if err != nil {
			t.Fatal(err)
		}
		out := map[string]string{}
		for _, m := range res.Members {
			if m.UnhealthyBecause != "" {
				out[m.Id] = m.UnhealthyBecause
			}
		}
		if res.Healthy != (len(out) == 0) {
			t.Errorf("healthy is %t: %v", res.Healthy, out)
		}
		return out
	}
	if got := because(); len(got) != 1 || !strings.Contains(got["m3"], "1h0m0s behind that of m1") {
		t.Errorf("%v", got)
	}
	r.jump(year)
	r.crowd(nil)
	if got := because(); len(got) != 1 || !strings.Contains(got["m1"], "8760h0m0s ahead of that of m2") {
		t.Errorf("%v", got)
	}
}

// A member whose clock was set right says nothing against it any more, though it does not lead.
func TestClockSetRight(t *testing.T) {
	r := newRotor(t)
	r.crowd(nil)
	r.jump(year)
	r.srv.settleTime(t.Context())
	if got := fmt.Sprint(r.srv.timeInDoubt()); !strings.Contains(got, "8760h0m0s ahead of that of m2") {
		t.Errorf("with the wrong clock: %s", got)
	}
	r.jump(-year)
	r.srv.settleTime(t.Context())
	if got := r.srv.timeInDoubt(); len(got) != 0 {
		t.Errorf("with the right one: %v", got)
	}
}

// TestKeysBelowStay: the JWT keys of a cluster below do not leave the bundle because a clock is wrong, the leader's or that of the member
// that the cluster is connected to.
func TestKeysBelowStay(t *testing.T) {
	r := newRotor(t)
	r.crowd(nil)
	const below = "spiffe://example.org/below"
	e := identity.Entry{ID: "below", SPIFFEID: below, Selectors: []identity.Selector{"k8s:cluster:" + cluster, "k8s:ns:ca"}, Downstream: true, ExpiresAt: r.now.Add(30 * 24 * time.Hour)}
	if _, err := r.state.CreateEntry(t.Context(), r.now, e); err != nil {
		t.Fatal(err)
	}
	_, pub := newKey(t)
	msg := &downstreamv1.Keys{Keys: []*downstreamv1.Keys_Key{{Kid: "k1", PublicKey: pub, NotAfter: timestamppb.New(r.now.Add(200 * 24 * time.Hour))}}}
	f, err := r.srv.foreignKeys(below, msg)
	if err != nil || len(f.JWT) != 1 {
		t.Fatalf("%+v, %v", f, err)
	}
	if err := r.state.PutForeign(t.Context(), f); err != nil {
		t.Fatal(err)
	}
	for _, d := range []time.Duration{year, -3 * year} {
		r.jump(d)
		r.srv.endKeysBelow(t.Context())
		if got := r.state.Foreign(); len(got) != 1 || !got[0].JWT[0].NotAfter.Equal(f.JWT[0].NotAfter) {
			t.Errorf("%v: the leader has %+v, was %+v", d, got, f)
		}
		if got, err := r.srv.foreignKeys(below, msg); err != nil || len(got.JWT) != 1 || !got.JWT[0].NotAfter.Equal(f.JWT[0].NotAfter) {
			t.Errorf("%v: told once more it is %+v, was %+v: %v", d, got, f, err)
		}
		r.jump(-d)
	}
	if err := r.state.DeleteEntry(t.Context(), e.ID); err != nil {
		t.Fatal(err)
	}
	r.jump(-3 * year)
	r.srv.endKeysBelow(t.Context())
	r.jump(3 * year)
	r.srv.endKeysBelow(t.Context())
	if got := r.state.Foreign(); len(got) != 1 || !got[0].JWT[0].NotAfter.Equal(r.now.Add(identity.MaxJWTTL).UTC().Truncate(time.Second)) {
		t.Errorf("its entry is gone, and it has %+v at %v", got, r.now)
	}
}

// belowUpper is a cluster below another CA that goes by the same clock.
func belowUpper(t *testing.T) (*rotor, *upper, *upstreamLoop) {
	t.Helper()
	up := newUpper(t, nil)
	r := newRotor(t, func(c *Config) { c.Upstream = up })
	up.now = r.srv.cfg.Now
	r.byAge()
	r.crowd(nil)
	return r, up, &upstreamLoop{Server: r.srv, up: up, since: map[string]time.Time{}}
}

// TestUpstreamAndAClockThatJumps: no authority is asked for, and none that is prepared is dropped or signs, because a clock is wrong.
func TestUpstreamAndAClockThatJumps(t *testing.T) {
	r, up, u := belowUpper(t)
	jumps := func(what string) {
		t.Helper()
		before, signed := r.ids(), up.signings()
		for _, d := range []time.Duration{year, 10 * year, -year} {
			r.jump(d)
			for range 5 {
				u.step(t.Context())
				r.now = r.now.Add(time.Second)
			}
			r.jump(-d)
		}
		if got := r.ids(); got != before || up.signings() != signed {
			t.Errorf("%s: %s; before: %s; it signed %d", what, got, before, up.signings()-signed)
		}
	}
	u.step(t.Context())
	first := r.active(x509Kind)
	jumps("one signs")
	r.now = r.now.Add(first.NotAfter.Sub(first.NotBefore) * 2 / 3)
	r.other("m2", func(s *memberv1.ReportResponse_Self) { s.BundleSequence = 0 }) // it has to hear of it
	u.step(t.Context())
	if len(r.by(x509Kind, identity.AuthorityPrepared)) != 1 {
		t.Fatalf("it was not renewed: %s", r.ids())
	}
	jumps("another is prepared")
	r.now = r.now.Add(400 * 24 * time.Hour) // everybody was off
	for range 5 {
		u.step(t.Context())
	}
	if a := r.active(x509Kind); lifeless(&a, r.now) != "" {
		t.Errorf("after the end: %s", r.ids())
	}
}

// TestUpstreamAndAClockSetRight: a clock that was ahead, and is set right while the others are asked for the time, has nobody sign whom not
// everyone trusts yet.
func TestUpstreamAndAClockSetRight(t *testing.T) {
	r, _, u := belowUpper(t)
	u.step(t.Context())
	first := r.active(x509Kind)
	r.now = r.now.Add(first.NotAfter.Sub(first.NotBefore) * 2 / 3)
	r.other("m2", func(s *memberv1.ReportResponse_Self) { s.BundleSequence = 0 }) // it has to hear of it
	u.step(t.Context())
	prepared := r.by(x509Kind, identity.AuthorityPrepared)
	if len(prepared) != 1 {
		t.Fatalf("it was not renewed: %s", r.ids())
	}
	r.now = r.now.Add(time.Second)
	ahead := first.NotAfter.Sub(r.now) - lastMoment/2
	r.jump(ahead)
	health := r.srv.cfg.Cluster.Health
	set := false
	r.srv.cfg.Cluster.Health = func(ctx context.Context) ([]MemberHealth, error) {
		if !set {
			set = true
			r.jump(-ahead)
		}
		return health(ctx)
	}
	u.step(t.Context())
	if got := r.active(x509Kind); !set || got.ID != first.ID {
		t.Errorf("the clock was set: %v; there are %s", set, r.ids())
	}
}

// TestLooksAfterAJump: where all clocks were ahead, the authority of that time is not valid once they are right, and nobody signs until
// there is another.
func TestLooksAfterAJump(t *testing.T) {
	r := newRotor(t)
	looks := func() bool {
		r.srv.lookAfterJump()
		select {
		case <-r.srv.rotations.wake:
			return true
		default:
			return false
		}
	}
	looks()
	r.now = r.now.Add(time.Hour)
	if looks() {
		t.Error("it looks though nothing happened")
	}
	r.jump(-24 * time.Hour)
	if !looks() {
		t.Error("the clock was set, and it does not look")
	}
}
