package aggregate

import (
	"context"
	"log/slog"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/checks"
)

type running int

func (r running) CountHolders(string) int                { return int(r) }
func (r running) CountWorkloads([]identity.Selector) int { return 2 * int(r) }
func (r running) AgentStatus(string) livesvids.AgentStatus {
	return livesvids.AgentStatus{Connected: r > 0, Workloads: int(r)}
}

// newCluster returns members a and b, of which b has seven workloads. Member old lacks the service, and mute hangs.
func newCluster(t *testing.T) []*Service {
	return newClusterOf(t, func(s *Service) memberv1.GatherServer { return s })
}

func newClusterOf(t *testing.T, serve func(*Service) memberv1.GatherServer) (answering []*Service) {
	members := []peers.MemberStatus{{ID: "a"}, {ID: "b"}, {ID: "old"}, {ID: "mute"}}
	ports := map[string]*bufconn.Listener{"mute": bufconn.Listen(1 << 16)}
	cluster := &peers.Cluster{
		Members: func() []peers.MemberStatus { return members },
		Dial: func(_ context.Context, m identity.Member) (*grpc.ClientConn, error) {
			dial := func(ctx context.Context, _ string) (net.Conn, error) { return ports[m.ID].DialContext(ctx) }
			return grpc.NewClient("passthrough:///"+m.ID, grpc.WithContextDialer(dial),
				grpc.WithTransportCredentials(insecure.NewCredentials()))
		},
	}
	for i, m := range members[:3] {
		g, port := grpc.NewServer(), bufconn.Listen(1<<16)
		ports[m.ID] = port
		examine := func(_ context.Context, x *checks.Report) {
			x.Add(checks.Error, "member "+m.ID, "its backups fail", "")
			x.Add(checks.Error, "cluster", "all members know this", "")
		}
		if m.ID != "old" {
			s := New(Config{
				Self:    peers.Self{MemberID: m.ID, Level: 6, Now: time.Now, Log: slog.New(slog.DiscardHandler)},
				Cluster: cluster.View(), Workloads: running(7 * i), Probes: new(probe.Monitor),
				Checks: func() []checks.Runnable {
					return []checks.Runnable{
						{Name: "members", AtEveryMember: true, Run: examine},
						{Name: "members", Run: func(context.Context, *checks.Report) { t.Error("a local check ran") }},
					}
				},
			})
			memberv1.RegisterGatherServer(g, serve(s))
			answering = append(answering, s)
		}
		go func() { _ = g.Serve(port) }()
		t.Cleanup(g.Stop)
	}
	return answering
}

func TestEveryMemberFindsTheSame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, s := range newCluster(t) {
			x := &checks.Report{Check: "members", Infos: map[string]peers.MemberInfo{}}
			for id, level := range map[string]uint32{"a": 6, "b": 6, "old": 5, "mute": 6} {
				x.Infos[id] = peers.MemberInfo{Level: level}
				x.Healths = append(x.Healths,
					peers.MemberHealth{MemberStatus: peers.MemberStatus{ID: id, Voter: true}, Reachable: true})
			}
			s.cfg.Checks()[0].Run(t.Context(), x)
			s.AskOthers(t.Context()).AddTo(x)
			var got []string
			for _, f := range x.Findings {
				got = append(got, f.Severity+" "+f.Where)
			}
			slices.Sort(got)
			want := []string{
				"error cluster", "error member a", "error member b", "notice member old", "warning member mute",
			}
			if !slices.Equal(got, want) {
				t.Errorf("member %s finds %q, want %q", s.cfg.MemberID, got, want)
			}
		}
	})
}

func TestSilentMemberHasItsError(t *testing.T) {
	gone := peers.MemberStatus{ID: "b", Address: "b.test:8443", Voter: true}
	dial := func(context.Context, string) (net.Conn, error) {
		return nil, &net.DNSError{Name: "b.test", Err: "no such host"}
	}
	cluster := &peers.Cluster{
		Members: func() []peers.MemberStatus { return []peers.MemberStatus{gone} },
		Dial: func(context.Context, identity.Member) (*grpc.ClientConn, error) {
			return grpc.NewClient("passthrough:///b", grpc.WithContextDialer(dial),
				grpc.WithTransportCredentials(insecure.NewCredentials()))
		},
	}
	s := New(Config{
		Self: peers.Self{MemberID: "a", Log: slog.New(slog.DiscardHandler)}, Cluster: cluster.View(),
		Probes: new(probe.Monitor),
	})

	x := &checks.Report{Check: "members", Healths: []peers.MemberHealth{{MemberStatus: gone, Reachable: true}}}
	s.AskOthers(t.Context()).AddTo(x)
	if len(x.Findings) != 1 || !strings.Contains(x.Findings[0].What, "lookup b.test: no such host") {
		t.Errorf("found %v, want one finding with the error of the lookup", x.Findings)
	}
}

// Members of adjacent releases have different checks. Neither a missing nor an unknown one is a finding.
func TestCheckOfAnotherReleaseAddsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		x := &checks.Report{Check: "tasks"}
		newCluster(t)[0].AskOthers(t.Context()).AddTo(x)
		if len(x.Findings) > 0 {
			t.Errorf("found %v, want nothing from members that run only other checks", x.Findings)
		}
	})
}

func TestEveryMemberCountsTheSame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, s := range newCluster(t) {
			c := s.Count(t.Context(), Query{Entry: "e", Selectors: []identity.Selector{"unix:uid:1"}, Agent: "n"})
			if c.Holders != 7 || c.Matches != 14 || c.Served != 7 || !slices.Equal(c.ConnectedTo, []string{"b"}) {
				t.Errorf("member %s counts %+v, want the workloads of b", s.cfg.MemberID, c)
			}
			if want := ", not counting the agents connected to mute (no answer), old (older version)"; c.Gap() != want {
				t.Errorf("gap = %q, want %q", c.Gap(), want)
			}
		}
	})
}

func TestDeadMemberIsAwaitedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, began := newCluster(t)[0], time.Now()
		s.AskOthers(t.Context())
		ctx := skipmembers.Begin(t.Context(), skipmembers.ConnectTime)
		skipmembers.MarkAbsent(ctx, "mute")
		c := s.Count(ctx, Query{Entry: "e"})
		if took := time.Since(began); took != 2*time.Second || !slices.Contains(c.Silent, "mute (no answer)") {
			t.Errorf("two questions took %v and named %q, want 2s and mute", took, c.Silent)
		}
	})
}

func TestCallLearnsWhoIsDead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, began := newCluster(t)[0], time.Now()
		ctx := skipmembers.Begin(t.Context(), time.Second)
		for range 3 {
			c, want := s.Count(ctx, Query{Entry: "e"}), []string{"mute (no answer)", "old (older version)"}
			if c.Holders != 7 || !slices.Equal(c.Silent, want) {
				t.Errorf("counts = %+v, want 7 holders without %q", c, want)
			}
		}
		if took := time.Since(began); took != time.Second {
			t.Errorf("three questions took %v, want one wait of 1s", took)
		}
	})
}

// ignoresScopes answers as a member of 0.11.0 does.
type ignoresScopes struct{ *Service }

func (s ignoresScopes) OwnFindings(_ *memberv1.OwnFindingsRequest,
	stream grpc.ServerStreamingServer[memberv1.CheckFindings]) error {
	return s.Service.OwnFindings(&memberv1.OwnFindingsRequest{}, stream)
}

func TestTeamGetsNothingFromAMemberThatIgnoresScopes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newClusterOf(t, func(s *Service) memberv1.GatherServer { return ignoresScopes{s} })[0]
		whole := &checks.Report{Check: "members"}
		a.AskOthers(t.Context()).AddTo(whole)
		if len(whole.Findings) != 2 {
			t.Errorf("an admin without a scope found %v, want both findings of b", whole.Findings)
		}

		found := a.AskOthers(scope.With(t.Context(), scope.Set{{Name: "shop"}}))
		x := &checks.Report{}
		for _, x.Check = range []string{"members", "refused-workloads"} {
			found.AddTo(x)
		}
		if len(x.Findings) != 1 || !strings.HasSuffix(x.Findings[0].What, ": b, mute, old") {
			t.Errorf("the team found %v, want only the notice that names b too", x.Findings)
		}
	})
}

func TestOtherMembersExamineWithinTheScope(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		members := newCluster(t)
		members[1].cfg.Checks = func() []checks.Runnable {
			run := func(ctx context.Context, x *checks.Report) {
				set, _ := scope.From(ctx)
				x.Add(checks.Notice, "workload", "refused in "+set.String(), "")
			}
			return []checks.Runnable{{Name: "refused-workloads", AtEveryMember: true, Run: run}}
		}

		x := &checks.Report{Check: "refused-workloads"}
		members[0].AskOthers(scope.With(t.Context(), scope.Set{{Name: "shop"}})).AddTo(x)
		if len(x.Findings) != 2 || !strings.HasSuffix(x.Findings[0].What, ": mute, old") ||
			x.Findings[1].What != "refused in scope shop" {
			t.Errorf("found %v, want the silent members, and what b has refused in the scope", x.Findings)
		}
	})
}
