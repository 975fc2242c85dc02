package clock

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/servertest"
)

const year = 365 * 24 * time.Hour

// rotor is the service on a member whose clock stands still.
type rotor struct {
	*servertest.Member
	srv    *Service
	jumped retry.Signal
}

func newRotor(t *testing.T) *rotor {
	r := &rotor{Member: servertest.NewMember(t), jumped: retry.NewSignal()}
	r.srv = New(Config{
		Self: r.Self, State: r.State, Cluster: r.Cluster.View(), Source: Source{Uptime: r.Uptime},
		Jumped: r.jumped.Notify, Confirmed: func() {},
	})
	return r
}

// TestClocksOfMembers: which clocks agree, and which are reported as wrong.
func TestClocksOfMembers(t *testing.T) {
	const h = time.Hour
	for _, c := range []struct {
		name   string
		off    map[string]time.Duration // of the members that answered m1
		voters int
		jumped time.Duration // of m1
		err    string        // empty: the time is known
		wrong  string        // members whose clock is called wrong
		by     string        // who contradicts m1
	}{
		{"all agree", map[string]time.Duration{"m1": 0, "m2": time.Second, "m3": -time.Minute}, 3, 0, "", "", ""},
		{"one is off", map[string]time.Duration{"m1": 0, "m2": 0, "m3": h}, 3, 0, "", "m3", ""},
		{"one does not answer", map[string]time.Duration{"m1": 0, "m3": 0}, 3, 0, "", "", ""},
		{
			"this one is off", map[string]time.Duration{"m1": 0, "m2": -year, "m3": -year}, 3, 0,
			"m1: its clock is 8760h0m0s ahead of that of m2", "m1", "m2",
		},
		{
			"this one is behind", map[string]time.Duration{"m1": 0, "m2": h, "m3": h}, 3, 0,
			"m1: its clock is 1h0m0s behind that of m2", "m1", "m2",
		},
		{
			"all three differ", map[string]time.Duration{"m1": 0, "m2": h, "m3": 2 * h}, 3, 0,
			"m3: its clock is 2h0m0s ahead of that of m1, and no majority", "m2 m3", "",
		},
		{
			"two differ", map[string]time.Duration{"m1": 0, "m2": -h}, 2, 0,
			"m2: its clock is 1h0m0s behind that of m1, and no majority", "m2", "",
		},
		{"nobody else answers", map[string]time.Duration{"m1": 0}, 3, 0, "too few voting", "", ""},
		{"one without a vote agrees", map[string]time.Duration{"m1": 0, "m4": 0}, 3, 0, "too few voting", "", ""},
		{
			"this one has jumped, and one answers", map[string]time.Duration{"m1": 0, "m3": -year}, 3, year,
			"m1: its clock is 8760h0m0s ahead of that of m3", "m1", "m3",
		},
		{
			"this one has jumped, and the one that answers is off as well",
			map[string]time.Duration{"m1": 0, "m3": -time.Hour}, 3, year,
			"m3: its clock is 1h0m0s behind that of m1, and no majority", "m3", "",
		},
		{
			"all have jumped, as their host did", map[string]time.Duration{"m1": 0, "m2": 0, "m3": 0},
			3, year, "", "", "",
		},
		{"a few minutes", map[string]time.Duration{"m1": 0, "m2": Tolerance}, 2, 0, "", "", ""},
		{
			"a few minutes more", map[string]time.Duration{"m1": 0, "m2": Tolerance + time.Second}, 2, 0,
			"m2: its clock is", "m2", "",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			k := Comparison{self: "m1", off: c.off, voters: []string{"m1", "m2", "m3"}[:c.voters], jumped: c.jumped}
			differs, err := k.checkMajority()
			if (err == nil) != (c.err == "") || err != nil && !strings.Contains(err.Error(), c.err) ||
				differs != (c.err != "" && c.wrong != "") {
				t.Errorf("%v, %t; want %q", err, differs, c.err)
			}
			var wrong []string
			for _, id := range []string{"m1", "m2", "m3", "m4"} {
				if k.explainOffset(id) != "" {
					wrong = append(wrong, id)
				}
			}
			if strings.Join(wrong, " ") != c.wrong {
				t.Errorf("wrong are %v, want %q", wrong, c.wrong)
			}
			o, _ := errors.AsType[*outvoted](err)
			if (o != nil) != (c.by != "") || o != nil && o.by[0] != c.by {
				t.Errorf("outvoted: %+v", o)
			}
		})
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
		{
			"a first start, and the clock is set right", -1,
			[]step{{time.Minute, -2 * time.Hour, "held"}, {time.Hour, 0, "believed"}},
		},
		{"a restart", time.Minute, []step{{0, 0, "believed"}}},
		{
			"a night off", 12 * time.Hour,
			[]step{{0, 0, "held"}, {SteadyTime - time.Minute, 0, "held"}, {time.Minute, 0, "believed"}},
		},
		{
			"a night off, and a clock in local time that is set right", 14 * time.Hour,
			[]step{{time.Minute, -2 * time.Hour, "held"}, {SteadyTime, 0, "believed"}},
		},
		{"two weeks off", 14 * day, []step{{0, 0, "doubted"}, {30 * day, 0, "doubted"}}},
		{"a year ahead after a restart", year, []step{{time.Minute, 0, "doubted"}, {time.Minute, -year, "believed"}}},
		{"a year behind after a restart", -year, []step{{time.Minute, 0, "doubted"}, {time.Minute, year, "believed"}}},
		{
			"a jump ahead", -1,
			[]step{
				{2 * time.Hour, 0, "believed"}, {time.Minute, time.Hour, "doubted"}, {10 * day, 0, "doubted"},
				{0, -time.Hour, "believed"},
			},
		},
		{
			"a jump back", -1,
			[]step{{2 * time.Hour, 0, "believed"}, {time.Minute, -year, "doubted"}, {time.Minute, year, "believed"}},
		},
		{
			"seconds, again and again", -1,
			[]step{
				{2 * time.Hour, time.Second, "believed"}, {day, time.Minute, "believed"},
				{day, time.Minute, "believed"}, {day, Tolerance, "believed"}, {day, Tolerance, "believed"},
			},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			now, up := begin, time.Duration(0)
			clock := Source{Uptime: func() time.Duration { return up }}
			if c.off != -1 {
				clock.Seen = begin.Add(-c.off)
			}
			k := newTimekeeper(clock, func() time.Time { return now })
			for i, s := range c.steps {
				now, up = now.Add(s.passes+s.jump), up+s.passes
				got := "believed"
				if at, err := k.trustedNow(); err != nil && strings.Contains(err.Error(), "Expired authorities") {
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

// TestTimeKept: a doubt about the clock survives a restart.
func TestTimeKept(t *testing.T) {
	now, up := time.Now(), time.Duration(0)
	var kept time.Time
	clock := Source{Uptime: func() time.Duration { return up }, Keep: func(t time.Time) error { kept = t; return nil }}
	run := func() {
		if err := newTimekeeper(clock, func() time.Time { return now }).checkpoint(true); err != nil {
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

// TestTimeHeldOverARestart: a restart does not end a clock's probation.
func TestTimeHeldOverARestart(t *testing.T) {
	now, up := time.Now(), time.Duration(0)
	clock := Source{Uptime: func() time.Duration { return up }, Seen: now}
	clock.Keep = func(t time.Time) error { clock.Seen = t; return nil }
	now = now.Add(3 * 24 * time.Hour) // the power was off for a minute
	for n := range 5 {
		k := newTimekeeper(clock, func() time.Time { return now })
		if _, err := k.trustedNow(); err == nil {
			t.Fatalf("believed after %d restarts", n)
		}
		if err := k.checkpoint(true); err != nil {
			t.Fatal(err)
		}
		now, up = now.Add(time.Minute), up+time.Minute
	}
	k := newTimekeeper(clock, func() time.Time { return now })
	now, up = now.Add(SteadyTime), up+SteadyTime
	if _, err := k.trustedNow(); err != nil {
		t.Errorf("after it has run for long: %v", err)
	}
	if err := k.checkpoint(true); err != nil || !clock.Seen.Equal(now) {
		t.Errorf("kept %v at %v, %v", clock.Seen, now, err)
	}
}

// TestLeaderThatStartedWithAWrongClock expects a handover although the clock never jumps, and few polls while clocks
// agree.
func TestLeaderThatStartedWithAWrongClock(t *testing.T) {
	r := newRotor(t)
	asked, leads := r.Crowd(nil), ""
	r.Cluster.TransferLeader = func(_ context.Context, id string) error { leads = id; return nil }
	look := func(d time.Duration) {
		t.Helper()
		for began := r.Now; r.Now.Sub(began) < d; r.Now = r.Now.Add(checkInterval) {
			r.srv.resolveDoubt(t.Context())
			if err := r.srv.CompareTime(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
	}
	if look(time.Hour); *asked != 1 || leads != "" {
		t.Errorf("asked %d times in an hour; %q is to lead", *asked, leads)
	}
	r = newRotor(t)
	r.Crowd(nil)
	r.Cluster.TransferLeader = func(_ context.Context, id string) error { leads = id; return nil }
	r.Jump(-2 * time.Hour) // it may have been off for so long, as far as it knows
	if look(time.Minute); leads != "m2" {
		t.Errorf("%q is to lead", leads)
	}
}

// TestConfirmTime: an operator's confirmation ends the doubt if the date matches the clock.
func TestConfirmTime(t *testing.T) {
	r := newRotor(t)
	var kept []time.Time
	r.srv.keep = func(t time.Time) error { kept = append(kept, t); return nil }
	r.Now = r.Now.Add(2 * SteadyTime)
	ctx := t.Context()
	srv := r.srv
	confirm := func(date string) error {
		return api.ToStatus(servertest.ErrOf(srv.ConfirmTime(ctx, &adminv1.ConfirmTimeRequest{Date: date})))
	}
	if _, err := r.srv.KnownTime(ctx); err != nil {
		t.Fatal(err)
	}
	today := r.Now.UTC()
	r.Jump(year)
	servertest.WantCode(t, confirm(today.Format(time.DateOnly)), codes.FailedPrecondition, today.Format(time.DateOnly),
		r.Now.UTC().Format(time.RFC3339))
	for _, bad := range []string{"", "today", "2026-13-01", r.Now.Format(time.RFC3339)} {
		servertest.WantCode(t, confirm(bad), codes.InvalidArgument, "YYYY-MM-DD")
	}
	servertest.WantCode(t, confirm(r.Now.UTC().AddDate(0, 0, 2).Format(time.DateOnly)), codes.FailedPrecondition)
	servertest.WantCode(t, confirm(r.Now.UTC().AddDate(0, 0, -2).Format(time.DateOnly)), codes.FailedPrecondition)
	if _, err := r.srv.KnownTime(ctx); err == nil {
		t.Error("a word that was refused ended the doubt")
	}
	if err := confirm(r.Now.UTC().AddDate(0, 0, 1).Format(time.DateOnly)); err != nil { // somebody east of here
		t.Error(err)
	}
	if now, err := r.srv.KnownTime(ctx); err != nil || !now.Equal(r.Now) || len(kept) != 1 || !kept[0].Equal(r.Now) {
		t.Errorf("%v, %v, kept %v", now, err, kept)
	}
	r.Crowd(map[string]time.Duration{"m2": time.Hour, "m3": 3 * time.Hour})
	servertest.WantCode(t, confirm(r.Now.UTC().Format(time.DateOnly)), codes.FailedPrecondition, "m2", "m3",
		"With several voting members")
}

// A member stops reporting its clock once it is corrected, even if it does not lead.
func TestClockSetRight(t *testing.T) {
	r := newRotor(t)
	r.Crowd(nil)
	r.Jump(year)
	r.srv.resolveDoubt(t.Context())
	if got := fmt.Sprint(r.srv.Doubts()); !strings.Contains(got, "8760h0m0s ahead of that of m2") {
		t.Errorf("with the wrong clock: %s", got)
	}
	r.Jump(-year)
	r.srv.resolveDoubt(t.Context())
	if got := r.srv.Doubts(); len(got) != 0 {
		t.Errorf("with the right one: %v", got)
	}
}

// TestLooksAfterAJump: a jump wakes the rotations. After all clocks were ahead, the authority is not valid yet, and
// signing needs a new one.
func TestLooksAfterAJump(t *testing.T) {
	r := newRotor(t)
	looks := func() bool {
		r.srv.reportJump()
		select {
		case <-r.jumped:
			return true
		default:
			return false
		}
	}
	looks()
	r.Now = r.Now.Add(time.Hour)
	if looks() {
		t.Error("it looks though nothing happened")
	}
	r.Jump(-24 * time.Hour)
	if !looks() {
		t.Error("the clock was set, and it does not look")
	}
}

// By a clock that was set back, SVIDs that were issued before the entry would gain its power.
func TestSoleVoterDatesNoPowerByAClockSetBack(t *testing.T) {
	for jump, refused := range map[time.Duration]bool{-3 * time.Hour: true, 3 * time.Hour: false} {
		r := newRotor(t)
		r.Now = r.Now.Add(SteadyTime) // from then on, downtime cannot explain an offset
		r.State.Must(r.srv.checkpoint(false))
		r.Jump(jump)
		if got := r.srv.jumped(); got != jump {
			t.Fatalf("set by %v, the clock is known to be off by %v", jump, got)
		}
		if _, err := r.srv.EntryTime(t.Context(), &identity.Entry{}); err != nil {
			t.Errorf("set by %v, an entry without power: %v", jump, err)
		}
		admin := &identity.Entry{Admin: true}
		if refused {
			_, err := r.srv.EntryTime(t.Context(), admin)
			if !errors.Is(err, identity.ErrUnavailable) || !strings.Contains(err.Error(), "cluster confirm-time DATE") {
				t.Errorf("set by %v: %v", jump, err)
			}
			_, err = r.srv.ConfirmTime(t.Context(), &adminv1.ConfirmTimeRequest{Date: r.Now.Format(time.DateOnly)})
			r.State.Must(err)
		}
		if at, err := r.srv.EntryTime(t.Context(), admin); err != nil || !at.Equal(r.Now) {
			t.Errorf("set by %v: dated %v, %v; want %v", jump, at, err, r.Now)
		}
	}
}

// TestSoleVoterSetBackAfterItsStart: the allowance for downtime does not cover a clock that went back.
func TestSoleVoterSetBackAfterItsStart(t *testing.T) {
	r := newRotor(t)
	r.Jump(-3 * time.Hour)
	if _, err := r.srv.EntryTime(t.Context(), &identity.Entry{Admin: true}); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("got %v, want a refusal", err)
	}
}

// Checks of credentials and the audit log ask for the time, and must not wait for the disk meanwhile.
func TestSavingTheTimeHoldsUpNobody(t *testing.T) {
	var k *timekeeper
	k = newTimekeeper(Source{Keep: func(time.Time) error {
		if !k.mu.TryLock() {
			return errors.New("the clock is locked")
		}
		k.mu.Unlock()
		return nil
	}}, time.Now)
	if err := errors.Join(k.checkpoint(true), k.confirm()); err != nil {
		t.Error(err)
	}
}

// A sole member that was off waits for an hour before it removes anything, and that is no fault.
func TestTasksThatWaitForTheTime(t *testing.T) {
	for off, want := range map[time.Duration][]string{time.Hour: nil, 2 * longestOff: {"clock"}} {
		synctest.Test(t, func(t *testing.T) {
			k := &timekeeper{
				now: time.Now, uptime: func() time.Duration { return 0 },
				right: time.Now().Add(-off), spare: longestOff,
			}
			var supervisor task.Supervisor
			go task.Task{Name: "sweep"}.Retry(supervisor.Context(t.Context()), func(context.Context) error {
				_, err := k.trustedNow()
				if err == nil {
					t.Errorf("off for %v: the clock is trusted, want an error", off)
				}
				return err
			})
			time.Sleep(task.ReportAfter + time.Minute)
			var got []string
			for _, f := range supervisor.Failing() {
				got = append(got, f.ReportedBy)
			}
			if !slices.Equal(got, want) {
				t.Errorf("off for %v: the failing tasks are reported by %q, want %q", off, got, want)
			}
		})
	}
}
