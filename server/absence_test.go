package server

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/storetest"
)

const (
	day    = 24 * time.Hour
	absent = 90 * day
)

// attendance records what the leader tells the store about agents.
type attendance struct {
	r         *rotor
	looks     int
	written   int      // agents
	seen      []string // the last time
	forgotten []string
	err       error
}

func (a *attendance) SeeAgents(ctx context.Context, now time.Time, ids []string) error {
	if a.err != nil {
		return a.err
	}
	a.looks, a.seen, a.written = a.looks+1, ids, a.written+len(ids)
	return a.r.state.SeeAgents(ctx, now, ids)
}

func (a *attendance) absent(before time.Time) []string { return a.r.state.Absent(before) }

func (a *attendance) ForgetAgents(ctx context.Context, now, before time.Time) (int, error) {
	a.forgotten = append(a.forgotten, a.absent(before)...)
	return a.r.state.ForgetAgents(ctx, now, before)
}

func newAttendance(t *testing.T) (*rotor, *attendance) {
	a := new(attendance)
	r := newRotor(t, func(c *Config) {
		c.Absence = Absence{After: absent, Absent: func(before time.Time) []string { return a.absent(before) }, Writes: a}
	})
	a.r = r
	r.state.ForceLevel(levelKeys)
	return r, a
}

// connected is an agent that another member has.
func connected(id string) *memberv1.ReportResponse_Party {
	return &memberv1.ReportResponse_Party{Id: id, Connected: true}
}

func TestForgetsAbsentAgents(t *testing.T) {
	r, a := newAttendance(t)
	r.crowd(nil)
	here := r.node("here")
	gone := r.node("gone")
	banned := r.node("banned")
	if err := r.state.BanAgent(t.Context(), banned.ID); err != nil {
		t.Fatal(err)
	}
	r.other("m3", nil, connected(here.ID), connected("spiffe://example.org/countersign/agent/join/unknown"))
	look := func(forget bool) {
		t.Helper()
		if all, err := r.srv.lookForAgents(t.Context(), forget); err != nil || !all {
			t.Fatalf("%v, %v", all, err)
		}
	}
	look(true)
	if len(a.seen) != 0 || a.looks != 1 {
		t.Errorf("attested just now, and written again: %v after %d looks", a.seen, a.looks)
	}
	for range 13 * 8 { // a quarter and two weeks
		r.now = r.now.Add(day)
		look(true)
	}
	if !slices.Equal(a.forgotten, []string{banned.ID, gone.ID}) {
		t.Errorf("forgotten: %v", a.forgotten)
	}
	if a.written < 7 || a.written > 9 {
		t.Errorf("an agent that was connected all the time was written %d times in %d days", a.written, a.looks-1)
	}
	if _, ok := r.state.Agent(gone.ID); ok {
		t.Error("it is still there")
	}
	recorded := r.audit.find(audit.ForgetAgent, audit.OK)
	if i := slices.IndexFunc(recorded, func(e audit.Event) bool { return e.Subjects[0] == banned.ID }); i < 0 || recorded[i].Details.Get("ban") != "stays" {
		t.Errorf("recorded: %+v", recorded)
	}
	if i := slices.IndexFunc(recorded, func(e audit.Event) bool { return e.Subjects[0] == gone.ID }); i < 0 {
		t.Errorf("recorded: %+v", recorded)
	}
}

// TestAwayForAsLongAsItMay: from when the agent went, not from when that it was there was written last.
func TestAwayForAsLongAsItMay(t *testing.T) {
	r, a := newAttendance(t)
	r.crowd(nil)
	agent := r.node("travels")
	r.other("m3", nil, connected(agent.ID))
	for d := range 100 {
		if d == 11 {
			r.other("m3", nil)
		}
		r.now = r.now.Add(day)
		if _, err := r.srv.lookForAgents(t.Context(), true); err != nil {
			t.Fatal(err)
		}
		if len(a.forgotten) > 0 {
			t.Fatalf("forgotten after %d days, the last %d of them away", d+1, d+1-11)
		}
	}
}

// TestForgetsNobodyInDoubt: where somebody might be connected who is not known, where the time is not known, and before
// everybody has had the time to come back.
func TestForgetsNobodyInDoubt(t *testing.T) {
	for name, row := range map[string]struct {
		doubt  func(*rotor, *attendance)
		forget bool
		all    bool
		says   string
	}{
		"the first look":                {func(*rotor, *attendance) {}, false, true, ""},
		"a member that cannot be asked": {func(r *rotor, _ *attendance) { delete(r.others, "m2") }, true, false, ""},
		"a clock that is a year ahead":  {func(r *rotor, _ *attendance) { r.jump(year) }, true, false, "clocks"},
		"no leader any more":            {func(_ *rotor, a *attendance) { a.err = errors.New("no quorum") }, true, false, "no quorum"},
		"members that know no such thing": {func(r *rotor, _ *attendance) {
			r.state.Install(func(s *storetest.Snapshot) {
				for _, a := range s.Agents {
					a.Later = false
				}
			})
			r.state.ForceLevel(2)
		}, true, false, ""},
		"no record of it": {func(r *rotor, _ *attendance) { r.audit.set(func() { r.audit.deaf = errors.New("the disk is full") }) }, true, true, "the disk is full"},
	} {
		t.Run(name, func(t *testing.T) {
			r, a := newAttendance(t)
			r.crowd(nil)
			gone := r.node("gone")
			for end := r.now.Add(absent + absent/seenAnew + 2*day); r.now.Before(end); r.now = r.now.Add(day) {
				r.state.Must(r.state.SeeAgents(t.Context(), r.now, nil)) // the cluster runs all the time
			}
			if len(a.absent(r.now.Add(-absent-absent/seenAnew))) != 1 {
				t.Fatal("the agent does not count as absent")
			}
			row.doubt(r, a)
			all, err := r.srv.lookForAgents(t.Context(), row.forget)
			if all != row.all || (err == nil) != (row.says == "") || err != nil && !strings.Contains(err.Error(), row.says) {
				t.Errorf("%v, %v", all, err)
			}
			if _, ok := r.state.Agent(gone.ID); !ok || len(a.forgotten) > 0 {
				t.Errorf("forgotten: %v", a.forgotten)
			}
		})
	}
}

func TestAbsenceIsNotTooShort(t *testing.T) {
	writes := new(attendance)
	for after, ok := range map[time.Duration]bool{0: true, MinAbsence: true, MinAbsence - 1: false, -1: false} {
		a := Absence{After: after, Absent: writes.absent, Writes: writes}
		if err := a.check(); (err == nil) != ok || err != nil && !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%v: %v", after, err)
		}
	}
}
