package adminapi

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/presence"
)

func TestWhereabouts(t *testing.T) {
	s := newRotor(t).srv
	there := livesvids.Party{ID: "there", Connected: true, Version: "v2", Workloads: 3, Revision: 7}
	result := presence.Result{
		Parties: map[string]livesvids.Party{"there": there, "gone": {ID: "gone"}},
		Reports: []presence.Report{
			{Member: "m1", Parties: []livesvids.Party{{ID: "gone"}, {ID: "there"}}},
			{Member: "m2", Parties: []livesvids.Party{there}},
		},
	}
	asked := 0
	s.cfg.Health.Census = func(context.Context) presence.Result { asked++; return result }
	page := func(first, last bool, want ...string) {
		t.Helper()
		agents := []*adminv1.Agent{{Id: "there"}, {Id: "gone"}, {Id: "out", Banned: true}}
		s.whereaboutsForPage(t.Context(), first, last).describe(agents...)
		var got []string
		for _, a := range agents {
			got = append(got, fmt.Sprint(a.State, a.Members, a.SilentMembers, a.Workloads))
		}
		if !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	page(true, false, "connected[m2] [] 3", "away[] [] 0", "banned[] [] 0")
	result.Failed = map[string]error{"m3": errors.New("no answer")}
	page(false, true, "connected[m2] [] 3", "away[] [] 0", "banned[] [] 0")
	if asked != 1 || s.listing.Load() != nil {
		t.Errorf("two pages took %d censuses, and left %v", asked, s.listing.Load())
	}
	page(true, true, "connected[m2] [] 3", "unknown[] [m3] 0", "banned[] [] 0")
}

func TestDisconnectionIsDatedOnlyIfEveryMemberKnows(t *testing.T) {
	r := newRotor(t)
	for name, c := range map[string]struct {
		census presence.Result
		party  livesvids.Party
		want   bool
	}{
		"seen leaving":     {presence.Result{Oldest: r.Now.Add(-time.Hour)}, livesvids.Party{Seen: r.Now}, true},
		"before a restart": {presence.Result{Oldest: r.Now.Add(time.Hour)}, livesvids.Party{Seen: r.Now}, false},
		"with a silent member": {presence.Result{Failed: map[string]error{"m3": nil}}, livesvids.Party{
			Seen: r.Now,
		}, false},
		"connected":  {party: livesvids.Party{Seen: r.Now, Connected: true}},
		"never seen": {},
	} {
		c.census.Parties = map[string]livesvids.Party{"a": c.party}
		r.srv.cfg.Health.Census = func(context.Context) presence.Result { return c.census }
		agent := &adminv1.Agent{Id: "a"}
		r.srv.askWhereabouts(t.Context()).describe(agent)
		if (agent.DisconnectedAt != nil) != c.want {
			t.Errorf("%s: disconnected at %v, want a time: %t", name, agent.DisconnectedAt, c.want)
		}
	}
}
