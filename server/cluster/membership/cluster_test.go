package membership

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/cluster/clock"
	"countersign.io/countersign/server/servertest"
)

const year = 365 * 24 * time.Hour

// rotor is the service on a member whose clock stands still.
type rotor struct {
	*servertest.Member
	srv *Service
}

func newRotor(t *testing.T) *rotor {
	m := servertest.NewMember(t)
	s, err := New(Config{
		Self: m.Self, State: m.State, Cluster: m.Cluster,
		Clock: clock.New(clock.Config{Self: m.Self, Cluster: m.Cluster.View(), Source: clock.Source{Uptime: m.Uptime}}),
	})
	m.State.Must(err)
	return &rotor{m, s}
}

// Only a removed member knew what it signed, so the leader must count that as unknown.
func TestForgottenMemberLeavesUnknownSVIDs(t *testing.T) {
	r := newRotor(t)
	ledger := livesvids.NewLedger(livesvids.Config{Until: map[string]time.Time{}})
	r.srv.cfg.Ledger = ledger
	r.State.Must(r.srv.forgetMember(t.Context(), "m9"))
	if since := ledger.KnownSince(); !since.Equal(r.Now) {
		t.Errorf("known since %v, want %v", since, r.Now)
	}
}

// TestClusterStatusNamesWrongClocks: the status names the member and its offset.
func TestClusterStatusNamesWrongClocks(t *testing.T) {
	r := newRotor(t)
	r.Crowd(map[string]time.Duration{"m3": -time.Hour})
	because := func() map[string]string {
		res, err := r.srv.ClusterStatus(t.Context(), nil)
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
	r.Jump(year)
	r.Crowd(nil)
	if got := because(); len(got) != 1 || !strings.Contains(got["m1"], "8760h0m0s ahead of that of m2") {
		t.Errorf("%v", got)
	}
}

func TestUnhealthy(t *testing.T) {
	for name, c := range map[string]struct {
		edit func(*peers.MemberHealth)
		lag  uint64
		says string
	}{
		"well":              {func(*peers.MemberHealth) {}, 5, ""},
		"of an old version": {func(h *peers.MemberHealth) { h.Info = nil }, 0, ""},
		"down":              {servertest.Down, 0, "the member cannot be reached: connection refused"},
		"down, without why": {
			func(h *peers.MemberHealth) { servertest.Down(h); h.Problem = "" }, 0, "the member cannot be reached",
		},
		"not issuing": {func(h *peers.MemberHealth) {
			h.Info = servertest.Info(func(i *peers.MemberInfo) { i.Issuing, i.NotIssuingBecause = false, "no leader" })
		}, 0, "the member is not issuing SVIDs: no leader"},
		"out of contact": {
			func(h *peers.MemberHealth) { h.LastContact = time.Minute }, 0, "has not heard from a leader for 1m0s",
		},
		"behind":         {func(*peers.MemberHealth) {}, maxLag + 1, "2049 log entries behind"},
		"without a vote": {func(h *peers.MemberHealth) { h.Voter = false }, 0, "not a voter yet"},
		"with a full disk": {func(h *peers.MemberHealth) {
			h.Info = servertest.Info(func(i *peers.MemberInfo) { i.DiskFree = 5 << 20 })
		}, 0, "5 MiB free"},
		"in trouble, but up": {
			func(h *peers.MemberHealth) { h.Problem = "the log is damaged" }, 0, "the log is damaged",
		},
	} {
		h := servertest.ThreeMembers(map[string]func(*peers.MemberHealth){"m2": c.edit})[1]
		i, err := peers.ParseMemberInfo(h.Info)
		if err != nil {
			t.Fatal(err)
		}
		if got := unhealthy(h, i, c.lag); (got == "") != (c.says == "") || !strings.Contains(got, c.says) {
			t.Errorf("%s: %q", name, got)
		}
	}
}

func TestMayRemove(t *testing.T) {
	for name, c := range map[string]struct {
		all  []peers.MemberHealth
		id   string
		want error
		says string
	}{
		"one of three": {servertest.ThreeMembers(nil), "m3", nil, ""},
		"the leader":   {servertest.ThreeMembers(nil), "m1", nil, ""},
		"the dead one": {
			servertest.ThreeMembers(map[string]func(*peers.MemberHealth){"m3": servertest.Down}), "m3", nil, "",
		},
		"a living one beside a dead one": {
			servertest.ThreeMembers(map[string]func(*peers.MemberHealth){"m3": servertest.Down}), "m2",
			identity.ErrPrecondition, "m3 cannot be reached",
		},
		"nobody":   {servertest.ThreeMembers(nil), "m4", identity.ErrNotFound, "m1, m2, m3"},
		"the last": {servertest.ThreeMembers(nil)[:1], "m1", identity.ErrPrecondition, "last voting member"},
		"the last but a newcomer": {
			servertest.ThreeMembers(map[string]func(*peers.MemberHealth){
				"m2": func(h *peers.MemberHealth) { h.Voter = false },
			})[:2], "m1", identity.ErrPrecondition, "last voting member",
		},
		"a newcomer, whatever else is down": {
			servertest.ThreeMembers(map[string]func(*peers.MemberHealth){
				"m2": servertest.Down, "m3": func(h *peers.MemberHealth) { h.Voter = false },
			}), "m3", nil, "",
		},
		"one of two": {servertest.ThreeMembers(nil)[:2], "m2", nil, ""},
	} {
		got, err := checkRemovable(c.all, c.id)
		if !errors.Is(err, c.want) || c.want == nil && got.ID != c.id ||
			c.want != nil && !strings.Contains(err.Error(), c.says) {
			t.Errorf("%s: %v, %v", name, got, err)
		}
	}
}

func TestTolerance(t *testing.T) {
	five := append(servertest.ThreeMembers(nil), servertest.ThreeMembers(nil)[1:]...)
	five[3].ID, five[4].ID = "m4", "m5"
	for name, c := range map[string]struct {
		all  []peers.MemberHealth
		want int
	}{
		"none": {nil, 0}, "one": {servertest.ThreeMembers(nil)[:1], 0}, "two": {servertest.ThreeMembers(nil)[:2], 0},
		"three": {servertest.ThreeMembers(nil), 1}, "five": {five, 2},
		"two of three up": {servertest.ThreeMembers(map[string]func(*peers.MemberHealth){"m3": servertest.Down}), 0},
		"one of three up": {
			servertest.ThreeMembers(map[string]func(*peers.MemberHealth){"m2": servertest.Down, "m3": servertest.Down}),
			0,
		},
		"two and a newcomer": {
			servertest.ThreeMembers(map[string]func(*peers.MemberHealth){
				"m3": func(h *peers.MemberHealth) { h.Voter = false },
			}), 0,
		},
	} {
		if got := tolerance(c.all); got != c.want {
			t.Errorf("%s: %d, want %d", name, got, c.want)
		}
	}
}

func TestAdviceToRemoveAMember(t *testing.T) {
	for name, c := range map[string]struct {
		edit   func(all []peers.MemberHealth)
		remove bool
	}{
		"one is down": {func(all []peers.MemberHealth) { all[2].Reachable = false }, true},
		"one is sick": {func(all []peers.MemberHealth) { all[2].Problem = "its disk hangs" }, false},
		"cut off":     {func(all []peers.MemberHealth) { all[1].Reachable, all[2].Reachable = false, false }, false},
	} {
		var x checks.Report
		for _, id := range []string{"m1", "m2", "m3"} {
			x.Healths = append(x.Healths,
				peers.MemberHealth{MemberStatus: peers.MemberStatus{ID: id, Voter: true}, Reachable: true})
		}
		c.edit(x.Healths)
		newRotor(t).srv.ExamineMembers(t.Context(), &x)
		if text := fmt.Sprint(x.Findings); !strings.Contains(text, "member m3") ||
			strings.Contains(text, "cluster remove") != c.remove {
			t.Errorf("%s: want m3 named, and advice to remove it: %t; got %s", name, c.remove, text)
		}
	}
}
