package server

import (
	"context"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/state/featurelevel"
	"countersign.io/countersign/server/peers"
	"countersign.io/countersign/server/servertest"
)

// A partitioned member still issues a new admin's ID by older entries. Those SVIDs give no power, and the power begins
// once that member has the entry.
func TestPowerWaitsForMembersThatAreAway(t *testing.T) {
	var away, removed atomic.Bool
	var started atomic.Bool // it begins alone
	say := func() []peers.MemberHealth {
		return threeSay(func(h *peers.MemberHealth, _ *peers.MemberInfo) { h.Reachable = !away.Load() })
	}
	w := newWorld(t, atLevel(featurelevel.Digests-1), func(c *Config) {
		alone := c.Cluster.Members
		c.Cluster.Members = func() (out []peers.MemberStatus) {
			if !started.Load() {
				return alone()
			}
			for _, h := range say() {
				if h.ID != "m3" || !removed.Load() {
					out = append(out, h.MemberStatus)
				}
			}
			return out
		}
		c.Cluster.Health = func(context.Context) ([]peers.MemberHealth, error) {
			if !started.Load() {
				return nil, nil
			}
			all := say()
			for i := range all {
				all[i].Applied = 1 << 40
			}
			return all, nil
		}
	}).start(t)
	started.Store(true)
	w.registerCluster(t)
	ctx := servertest.Context(t)
	status := func(path string) error {
		_, err := adminv1.NewAdminClient(w.dialAdmin(t, w.certificate(t, path))).Status(ctx, &adminv1.Empty{})
		return err
	}
	if e := w.adminEntry(t, "/ops/first", identity.AdminReader); len(e.Warnings) > 0 {
		t.Errorf("with all members there: %q", e.Warnings)
	}
	if err := status("/ops/first"); err != nil {
		t.Error(err)
	}

	away.Store(true)
	e := w.adminEntry(t, "/ops/boss", identity.AdminReader)
	if len(e.Warnings) != 1 {
		t.Errorf("it warns of %q", e.Warnings)
	}
	if err := w.srv.operator.BeginDuePowers(ctx); err != nil {
		t.Fatal(err)
	}
	servertest.WantCode(t, status("/ops/boss"), codes.PermissionDenied, "an unreachable member")
	// An unrelated change neither shortens nor extends the wait, and does not suspend an existing power.
	since := w.state.PendingPowers(time.Now())[0].PowerSince
	e.Hint = "x"
	if _, err := w.admin(t).UpdateEntry(ctx, e); err != nil {
		t.Fatal(err)
	}
	servertest.WantCode(t, status("/ops/boss"), codes.PermissionDenied, "an unreachable member",
		"countersign cluster remove")
	if err := status("/ops/first"); err != nil {
		t.Error(err)
	}
	if i := w.state.PendingPowers(time.Now()); len(i) != 1 || !i[0].PowerSince.Equal(since) {
		t.Errorf("it was to begin at %v, and now waits as %+v", since, i)
	}

	// The operator learns which member is missing, and how to remove it.
	res, err := adminv1.NewCheckupClient(dialWith(t, w.socket, insecure.NewCredentials())).Examine(ctx,
		&adminv1.ExamineRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if !slices.ContainsFunc(res.Findings, func(f *adminv1.Finding) bool {
		return f.Where == "entry "+e.Id && strings.Contains(f.What, "(m3)") &&
			strings.HasSuffix(f.Todo, "countersign cluster remove m3`")
	}) {
		t.Errorf("check finds %v", res.Findings)
	}
	gone := w.adminEntry(t, "/ops/gone", identity.AdminReader)
	removed.Store(true)
	if err := w.srv.operator.BeginDuePowers(ctx); err != nil {
		t.Fatal(err)
	}
	if err := status("/ops/gone"); err != nil || len(gone.Warnings) != 1 {
		t.Errorf("once the member is removed: %v, and before %q", err, gone.Warnings)
	}
	removed.Store(false)

	e = w.adminEntry(t, "/ops/back", identity.AdminReader)
	if err := w.srv.operator.BeginDuePowers(ctx); err != nil {
		t.Fatal(err)
	}
	servertest.WantCode(t, status("/ops/back"), codes.PermissionDenied, "an unreachable member")
	away.Store(false)
	if err := w.srv.operator.BeginDuePowers(ctx); err != nil {
		t.Fatal(err)
	}
	if err := status("/ops/back"); err != nil {
		t.Errorf("entry %s: %v", e.Id, err)
	}
	if err := status("/ops/boss"); err != nil {
		t.Error(err)
	}
	if left := w.state.PendingPowers(time.Now()); len(left) > 0 {
		t.Errorf("%d entries wait still", len(left))
	}

	// One that stays away issues for max_staleness at the most.
	away.Store(true)
	w.adminEntry(t, "/ops/late", identity.AdminReader)
	i := slices.IndexFunc(w.state.PendingPowers(time.Now()), func(e *identity.Entry) bool {
		return e.SPIFFEID == "spiffe://example.org/ops/late"
	})
	if i < 0 {
		t.Fatal("it does not wait")
	}
	if at := w.state.PendingPowers(time.Now())[i].PowerSince; time.Until(at) < w.srv.cfg.MaxStaleness ||
		time.Until(at) > w.srv.cfg.MaxStaleness+3*time.Minute {
		t.Errorf("it begins in %v", time.Until(at))
	}
}

// A member in contact with the leader may be behind in what it has applied: the power begins once it has heard of the
// entry.
func TestPowerWaitsForMembersThatLag(t *testing.T) {
	t.Parallel()
	members := []peers.MemberStatus{{ID: "m1", Leader: true, Voter: true}, {ID: "m2", Voter: true}}
	var started atomic.Bool
	var applied atomic.Uint64
	info, err := peers.MemberInfo{Level: 4, MaxStaleness: 7200, Now: time.Now()}.Marshal()
	if err != nil {
		t.Fatal(err)
	}
	w := newWorld(t, atLevel(featurelevel.Digests-1), func(c *Config) {
		alone := c.Cluster.Members
		c.Cluster.Members = func() []peers.MemberStatus {
			if !started.Load() {
				return alone()
			}
			return members
		}
		c.Cluster.Health = func(context.Context) ([]peers.MemberHealth, error) {
			return []peers.MemberHealth{
				{MemberStatus: members[0], Reachable: true, Applied: 1 << 40},
				{MemberStatus: members[1], Reachable: true, Applied: applied.Load(), Info: info},
			}, nil
		}
	}).start(t)
	started.Store(true)
	w.registerCluster(t)
	status := func(path string) error {
		_, err := adminv1.NewAdminClient(w.dialAdmin(t, w.certificate(t, path))).Status(servertest.Context(t),
			&adminv1.Empty{})
		return err
	}
	e := w.adminEntry(t, "/ops/boss", identity.AdminReader)
	if len(e.Warnings) != 1 {
		t.Errorf("it warns of %q", e.Warnings)
	}
	servertest.WantCode(t, status("/ops/boss"), codes.PermissionDenied, "an unreachable member")
	if left := time.Until(w.state.PendingPowers(time.Now())[0].PowerSince); left < 2*time.Hour {
		t.Errorf("it begins in %v at the latest, and the other member issues for two hours", left)
	}
	applied.Store(1 << 40)
	if e := w.adminEntry(t, "/ops/next", identity.AdminReader); len(e.Warnings) != 0 {
		t.Errorf("with all members there it warns of %q", e.Warnings)
	}
	if err := status("/ops/next"); err != nil {
		t.Error(err)
	}
}
