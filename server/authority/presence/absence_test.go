package presence

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/attestor/node"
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
	*storetest.State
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
	return a.r.State.SeeAgents(ctx, now, ids)
}

func (a *attendance) absent(before time.Time) []string { return a.r.State.Absent(before) }

func (a *attendance) ForgetAgents(ctx context.Context, now, before time.Time) (int, error) {
	a.forgotten = append(a.forgotten, a.absent(before)...)
	return a.r.State.ForgetAgents(ctx, now, before)
}

func newAttendance(t *testing.T) (*rotor, *attendance) {
	a := new(attendance)
	r := newRotor(t, func(c *Config) {
		a.State, c.State, c.ForgetAfter = c.State.(*storetest.State), a, absent
	})
	a.r = r
	return r, a
}

// connected is an agent that another member has.
func connected(id string) *memberv1.ReportResponse_Party {
	return &memberv1.ReportResponse_Party{Id: id, Connected: true}
}

func TestForgetsAbsentAgents(t *testing.T) {
	r, a := newAttendance(t)
	r.Crowd(nil)
	here := r.Node("here")
	gone := r.Node("gone")
	banned := r.Node("banned")
	if err := r.State.BanAgent(t.Context(), banned.ID); err != nil {
		t.Fatal(err)
	}
	r.Other("m3", nil, connected(here.ID), connected("spiffe://example.org/countersign/agent/join/unknown"))
	var announced []*identity.Agent
	r.srv.cfg.BeforeForget = func(_ context.Context, agents []*identity.Agent) error {
		announced = append(announced, agents...)
		return nil
	}
	look := func(forget bool) {
		t.Helper()
		if all, err := r.srv.checkAttendance(t.Context(), forget); err != nil || !all {
			t.Fatalf("%v, %v", all, err)
		}
	}
	look(true)
	if len(a.seen) != 0 || a.looks != 1 {
		t.Errorf("attested just now, and written again: %v after %d looks", a.seen, a.looks)
	}
	for range 13 * 8 { // a quarter and two weeks
		r.Now = r.Now.Add(day)
		look(true)
	}
	if !slices.Equal(a.forgotten, []string{banned.ID, gone.ID}) {
		t.Errorf("forgotten: %v", a.forgotten)
	}
	if len(announced) != 1 || announced[0].ID != gone.ID {
		t.Errorf("BeforeForget got %v, want only %s", announced, gone.ID)
	}
	if a.written < 7 || a.written > 9 {
		t.Errorf("an agent that was connected all the time was written %d times in %d days", a.written, a.looks-1)
	}
	if _, ok := r.State.Agent(gone.ID); ok {
		t.Error("it is still there")
	}
	recorded := r.Audit.Find(audit.ForgetAgent, audit.OK)
	if i := slices.IndexFunc(recorded, func(e audit.Event) bool { return e.Subjects[0] == banned.ID }); i < 0 ||
		recorded[i].Details.Get("ban") != "stays" {
		t.Errorf("recorded: %+v", recorded)
	}
	if i := slices.IndexFunc(recorded, func(e audit.Event) bool { return e.Subjects[0] == gone.ID }); i < 0 {
		t.Errorf("recorded: %+v", recorded)
	}
}

// TestAwayForAsLongAsItMay: absence counts from the agent's departure, not from its last recorded sighting.
func TestAwayForAsLongAsItMay(t *testing.T) {
	r, a := newAttendance(t)
	r.Crowd(nil)
	agent := r.Node("travels")
	r.Other("m3", nil, connected(agent.ID))
	for d := range 100 {
		if d == 11 {
			r.Other("m3", nil)
		}
		r.Now = r.Now.Add(day)
		if _, err := r.srv.checkAttendance(t.Context(), true); err != nil {
			t.Fatal(err)
		}
		if len(a.forgotten) > 0 {
			t.Fatalf("forgotten after %d days, the last %d of them away", d+1, d+1-11)
		}
	}
}

// TestForgetsNobodyInDoubt: no agent is forgotten while a member does not answer, while the time is in doubt, or before
// agents have had time to reconnect.
func TestForgetsNobodyInDoubt(t *testing.T) {
	for name, row := range map[string]struct {
		doubt  func(*rotor, *attendance)
		forget bool
		all    bool
		says   string
	}{
		"the first look":                {func(*rotor, *attendance) {}, false, true, ""},
		"a member that cannot be asked": {func(r *rotor, _ *attendance) { delete(r.Others, "m2") }, true, false, ""},
		"a clock that is a year ahead": {
			func(r *rotor, _ *attendance) { r.Jump(365 * 24 * time.Hour) }, true, false, "clocks",
		},
		"no leader any more": {
			func(_ *rotor, a *attendance) { a.err = errors.New("no quorum") }, true, false, "no quorum",
		},
		"no record of it": {func(r *rotor, _ *attendance) {
			r.Audit.Set(func() { r.Audit.Deaf = errors.New("the disk is full") })
		}, true, true, "the disk is full"},
	} {
		t.Run(name, func(t *testing.T) {
			r, a := newAttendance(t)
			r.Crowd(nil)
			gone := r.Node("gone")
			for end := r.Now.Add(absent + absent/seenAnew + 2*day); r.Now.Before(end); r.Now = r.Now.Add(day) {
				r.State.Must(r.State.SeeAgents(t.Context(), r.Now, nil)) // the cluster runs all the time
			}
			if len(a.absent(r.Now.Add(-absent-absent/seenAnew))) != 1 {
				t.Fatal("the agent does not count as absent")
			}
			row.doubt(r, a)
			all, err := r.srv.checkAttendance(t.Context(), row.forget)
			if all != row.all || (err == nil) != (row.says == "") ||
				err != nil && !strings.Contains(err.Error(), row.says) {
				t.Errorf("%v, %v", all, err)
			}
			if _, ok := r.State.Agent(gone.ID); !ok || len(a.forgotten) > 0 {
				t.Errorf("forgotten: %v", a.forgotten)
			}
		})
	}
}

func TestAbsenceIsNotTooShort(t *testing.T) {
	for after, ok := range map[time.Duration]bool{0: true, MinAbsence: true, MinAbsence - 1: false, -1: false} {
		if _, err := New(Config{ForgetAfter: after}); (err == nil) != ok ||
			err != nil && !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%v: %v", after, err)
		}
	}
}

func TestForgottenAgentIsAuditedWithItsName(t *testing.T) {
	r := newRotor(t, func(*Config) {})
	a, err := node.X509PopAgent(r.TD, "", "db-1", "aa", r.Now)
	r.State.Must(err)
	_, err = r.State.PutAgent(t.Context(), a)
	r.State.Must(err)

	r.State.Must(r.srv.auditForgetting(t.Context(), []string{a.ID}))
	got := r.Audit.Find(audit.ForgetAgent, audit.OK)
	if len(got) != 1 || got[0].Details.Get("agent_name") != "db-1" {
		t.Errorf("the records are %+v, want one with the name db-1", got)
	}
}
