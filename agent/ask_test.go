package agent

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/internal/task/retry"
)

// With another key, a pod would get a new database login for each token.
func TestIdentifyAcrossTokens(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("old", web())
		c.grant("new", web())
		a := run(t, c.config())
		for token, want := range map[string]codes.Code{"old": 0, "new": 0, "forged": codes.PermissionDenied} {
			key, _, err := a.Identify(t.Context(), func(ctx context.Context) (*attestor.Workload, error) {
				wl, err := caller(token)(ctx)
				wl.Key = "pod"
				return wl, err
			})
			if api.Code(err) != want || err == nil && key != "pod" {
				t.Errorf("with the %s token: key %q, %v", token, key, err)
			}
		}
	})
}

func TestAsk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.memoryMember("b")
		c.grant("web", web())
		a := run(t, c.config())
		current(t, a.Agent, caller("web"))
		own, _ := a.link.Status()
		type reply struct {
			revision uint64
			code     codes.Code
		}
		for _, row := range []struct {
			name, token string
			since       uint64
			once        bool
			replies     []reply
			want        codes.Code
		}{
			{"answered", "web", 0, false, []reply{{100, 0}}, codes.OK},
			{"no identity", "nobody", 0, false, nil, codes.PermissionDenied},
			{"refused", "web", 0, false, []reply{{0, codes.PermissionDenied}}, codes.PermissionDenied},
			{"failover", "web", 0, false, []reply{{0, codes.Unavailable}, {100, 0}}, codes.OK},
			{"a write is not repeated", "web", 0, true, []reply{{0, codes.Unavailable}}, codes.Unavailable},
			{"one old member", "web", 0, true, []reply{{0, codes.Unimplemented}, {0, 0}}, codes.OK},
			{"one lags", "web", 100, false, []reply{{99, 0}, {100, 0}}, codes.OK},
			{"both lag", "web", 100, false, []reply{{99, 0}, {99, 0}}, codes.Unavailable},
			{"a revision from before a restore", "web", 5000, false, []reply{{100, 0}}, codes.OK},
		} {
			asked := map[grpc.ClientConnInterface]bool{}
			err := a.Ask(t.Context(), caller(row.token), row.since, row.once, 0,
				func(_ context.Context, conn grpc.ClientConnInterface, ev *workloadv1.Evidence) (uint64, error) {
					if ev.Token != row.token || len(asked) == len(row.replies) {
						t.Fatalf("%s: a call too many, or with other evidence", row.name)
					}
					r := row.replies[len(asked)]
					asked[conn] = true
					return r.revision, status.Error(r.code, "scripted")
				})
			if now, _ := a.link.Status(); api.Code(err) != row.want || len(asked) != len(row.replies) || now != own {
				t.Errorf("%s: %v after %d calls; the agent is at %s, was at %s", row.name, err, len(asked), now, own)
			}
		}
	})
}

// Secrets, database logins, transit and WIT-SVIDs all go through Ask.
func TestAskAtAFastClock(t *testing.T) {
	late, away := errLate(), status.Error(codes.Unavailable, "scripted")
	for name, row := range map[string]struct {
		once, expired bool
		replies       []error
		want          codes.Code
		leaves        bool
	}{
		"a read":                  {replies: []error{late, nil}, leaves: true},
		"a write":                 {once: true, replies: []error{late, nil}, leaves: true},
		"the next member is away": {replies: []error{late, away, nil}, leaves: true},
		"another member's clock":  {replies: []error{away, late, nil}},
		"a write is made once":    {once: true, replies: []error{late, away}, want: codes.Unavailable},
		"all agree":               {replies: []error{late, late, late}, want: codes.Unauthenticated},
		"this node agrees":        {expired: true, replies: []error{late}, want: codes.Unauthenticated},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				for _, name := range []string{"a", "b", "c"} {
					c.memoryMember(name)
				}
				var p kubePod
				p.set(c, -time.Minute, time.Minute)
				a := run(t, c.config())
				current(t, a.Agent, p.attest)
				if row.expired {
					time.Sleep(2 * time.Minute)
				}
				own, calls := a.Status().Member, 0
				err := a.Ask(t.Context(), p.attest, 0, row.once, 0,
					func(context.Context, grpc.ClientConnInterface, *workloadv1.Evidence) (uint64, error) {
						if calls++; calls > len(row.replies) {
							t.Fatal("a call too many")
						}
						return 0, row.replies[calls-1]
					})
				time.Sleep(5 * time.Second)
				if now := a.Status().Member; api.Code(err) != row.want || calls != len(row.replies) ||
					(now != own) != row.leaves {
					t.Errorf("%v after %d calls; the agent is at %s, was at %s", err, calls, now, own)
				}
			})
		})
	}
}

// A second member would make a second login in a database that is slow already.
func TestAskWaitsForSlowWork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.memoryMember("b")
		c.grant("web", web())
		a := run(t, c.config())
		current(t, a.Agent, caller("web"))
		for _, slow := range []time.Duration{20 * time.Second, 0} {
			calls := 0
			err := a.Ask(t.Context(), caller("web"), 0, false, slow,
				func(ctx context.Context, _ grpc.ClientConnInterface, _ *workloadv1.Evidence) (uint64, error) {
					calls++
					retry.Sleep(ctx, 20*time.Second)
					return 100, status.FromContextError(ctx.Err()).Err()
				})
			if (err == nil && calls == 1) != (slow > 0) {
				t.Errorf("with %v more: %v after %d calls", slow, err, calls)
			}
		}
	})
}
