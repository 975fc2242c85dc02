package server_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// afterRemoval is a state whose list of members has only m2 once removed is set.
type afterRemoval struct {
	server.State
	removed *atomic.Bool
}

func (s afterRemoval) Members() []identity.Member {
	if s.removed.Load() {
		return []identity.Member{{ID: "m2", Address: "m2:1"}}
	}
	return s.State.Members()
}

// The handlers of the calls between members rely on this, and do not look at the list of members themselves. The test
// takes the calls from the API, so it does not depend on their rows.
func TestOnlyListedMembersMakeMembersCalls(t *testing.T) {
	var removed atomic.Bool
	w := world.New(t, func(c *server.Config) { c.State = afterRemoval{c.State, &removed} }).Start(t)
	_, agentCert := w.Agent(t, "a1", "")
	member := w.Dial(t, w.Certificate(t, "/countersign/member/m1"))
	others := []*grpc.ClientConn{w.Dial(t, nil), w.Dial(t, agentCert), w.Dial(t, w.Certificate(t, "/ns/prod/sa/web"))}
	removed.Store(true)

	tried := 0
	for _, r := range world.RPCsOf(w.Services.RPC.Agents) {
		if !strings.HasPrefix(r.Method, "/countersign.member.") || r.Method == memberv1.Member_Join_FullMethodName {
			continue
		}
		tried++
		t.Run(path.Base(r.Method), func(t *testing.T) {
			servertest.WantCode(t, world.Try(t, member, r), codes.PermissionDenied, "not on the list")
			for _, conn := range others {
				servertest.WantCode(t, world.Try(t, conn, r), codes.PermissionDenied, "cannot be called by")
			}
		})
	}
	if tried < 20 {
		t.Errorf("tried %d calls between members, want at least 20", tried)
	}
}

// TestEveryRPCHasARule calls each registered RPC as everybody, and finds the table's answer and no other.
func TestEveryRPCHasARule(t *testing.T) {
	w := world.New(t).Start(t)
	_, agentCert := w.Agent(t, "a1", "")
	network := map[rpc.Kind]*grpc.ClientConn{
		rpc.Guest:    w.Dial(t, nil),
		rpc.Workload: w.Dial(t, w.Certificate(t, "/ns/prod/sa/web")),
		rpc.Member:   w.Dial(t, w.Certificate(t, "/countersign/member/m1")),
		rpc.Agent:    w.Dial(t, agentCert),
	}
	denied := func(k rpc.Kind, r world.ServedRPC) codes.Code {
		if k == rpc.Guest && rpc.RowOf(r.Method).By&rpc.Agent != 0 {
			return codes.Unauthenticated
		}
		return codes.PermissionDenied
	}
	seen := map[string]bool{}
	for _, srv := range []rpc.GRPC{w.Services.RPC.Agents, w.Services.RPC.Guests} {
		for _, r := range world.RPCsOf(srv) {
			if rpc.RowOf(r.Method).By == 0 {
				t.Errorf("%s has no rule", r.Method)
			}
			if seen[r.Method] {
				continue
			}
			seen[r.Method] = true
			for k, conn := range network {
				err := world.Try(t, conn, r)
				refused := err != nil && status.Code(err) == denied(k, r) &&
					(strings.Contains(err.Error(), "cannot be called by") ||
						strings.Contains(err.Error(), "needs the SVID"))
				if allowed := rpc.RowOf(r.Method).By&k != 0; allowed == refused {
					t.Errorf("%s by %s: %v: the rule allows it: %t", r.Method, k, err, allowed)
				}
			}
		}
	}
	for _, want := range []string{
		"Node/Attest", "Node/Renew", "Node/Sync", "Workload/IssueX509", "Workload/IssueJWT", "Member/Join",
	} {
		if !slices.ContainsFunc(world.RPCsOf(w.Services.RPC.Guests),
			func(r world.ServedRPC) bool { return strings.HasSuffix(r.Method, want) }) {
			t.Errorf("%s is not served", want)
		}
	}
}

func TestEveryAdminRPCIsLocal(t *testing.T) {
	stranger := world.New(t, server.WithoutLocalAdmin).Start(t)
	friend := world.New(t).Start(t)
	no := world.DialWith(t, stranger.Socket, insecure.NewCredentials())
	yes := world.DialWith(t, friend.Socket, insecure.NewCredentials())
	rpcs := world.RPCsOf(friend.Services.RPC.Socket)
	if len(rpcs) < 15 {
		t.Fatalf("only %d RPCs on the admin socket", len(rpcs))
	}
	for _, r := range rpcs {
		rule := rpc.RowOf(r.Method)
		if rule.By&rpc.Local == 0 || rule.Role == "" {
			t.Errorf("%s has no rule for operators", r.Method)
		}
		if err := world.Try(t, no, r); status.Code(err) != codes.PermissionDenied {
			t.Errorf("%s by another local user: %v: want PermissionDenied", r.Method, err)
		}
		if strings.HasSuffix(r.Method, "/Watch") {
			continue // it answers, and goes on
		}
		if err := world.Try(t, yes, r); err != nil && strings.Contains(err.Error(), "cannot be called by") {
			t.Errorf("%s by an operator: %v", r.Method, err)
		}
	}
}

func TestUnknownMethodHasNoRule(t *testing.T) {
	if k := rpc.RowOf("/countersign.node.v1.Node/New"); k.By != 0 {
		t.Fatalf("allowed to %v", k)
	}
	w := world.New(t).Start(t)
	_, cert := w.Agent(t, "a1", "")
	for _, conn := range []*grpc.ClientConn{w.Dial(t, nil), w.Dial(t, cert)} {
		// not on this port
		err := world.Try(t, conn, world.ServedRPC{Method: "/countersign.admin.v1.Admin/CreateToken"})
		servertest.WantCode(t, err, codes.Unimplemented)
	}
}

func TestAgentsThatAreRefused(t *testing.T) {
	var cutOff atomic.Bool
	w := world.New(t, func(c *server.Config) {
		c.Cluster.ReadBarrier = func(context.Context) error {
			if cutOff.Load() {
				return identity.ErrUnavailable
			}
			return nil
		}
	}).Start(t)
	banned, bannedCert := w.Agent(t, "banned", "")
	evicted, evictedCert := w.Agent(t, "evicted", "")
	_, goodCert := w.Agent(t, "good", "")
	unknownCert := w.Certificate(t, "/countersign/agent/join/unknown")
	ctx := servertest.Context(t)
	if err := w.State.BanAgent(ctx, banned.ID); err != nil {
		t.Fatal(err)
	}
	if err := w.State.EvictAgent(ctx, evicted.ID); err != nil {
		t.Fatal(err)
	}
	methods := []world.ServedRPC{
		{Method: "/countersign.node.v1.Node/Renew"},
		{Method: "/countersign.node.v1.Node/Sync", Streaming: true},
		{Method: "/countersign.workload.v1.Workload/IssueX509"},
		{Method: "/countersign.workload.v1.Workload/IssueJWT"},
	}
	check := func(name string, cert *tls.Certificate, code codes.Code, word string) {
		t.Helper()
		conn := w.Dial(t, cert)
		for _, m := range methods {
			if err := world.Try(t, conn, m); status.Code(err) != code || !strings.Contains(err.Error(), word) {
				t.Errorf("%s, %s: %v: want %v with %q", name, m.Method, err, code, word)
			}
		}
	}
	check("banned", bannedCert, codes.PermissionDenied, "banned")
	check("evicted, as the leader confirms", evictedCert, codes.PermissionDenied, "evicted")
	// Without a record, fresh, and without a leader: perhaps this member is behind. Later: evicted.
	cutOff.Store(true)
	check("banned, without a leader", bannedCert, codes.PermissionDenied, "banned")
	check("unknown", unknownCert, codes.Unavailable, "may be out of date")
	w.Ahead.Store(int64(3 * time.Minute))
	check("evicted", evictedCert, codes.PermissionDenied, "evicted")
	w.Ahead.Store(int64(2 * time.Hour))
	check("expired while connected", goodCert, codes.Unauthenticated, "expired")
}

func TestGuestsAreRateLimited(t *testing.T) {
	w := world.New(t, func(c *server.Config) {
		c.Limits = rpc.Limits{GuestRate: 0.001, GuestBurst: 3, TotalRate: 1e6, TotalBurst: 1e6}
	}).Start(t)
	_, cert := w.Agent(t, "a1", "")
	conn := w.Dial(t, nil)
	r := world.ServedRPC{Method: "/countersign.workload.v1.Workload/IssueX509"}
	for range 3 {
		servertest.WantCode(t, world.Try(t, conn, r), codes.InvalidArgument)
	}
	servertest.WantCode(t, world.Try(t, conn, r), codes.ResourceExhausted, "too many calls")
	servertest.WantCode(t, world.Try(t, conn, world.ServedRPC{Method: "/countersign.member.v1.Member/Join"}),
		codes.ResourceExhausted)
	attest := world.ServedRPC{Method: "/countersign.node.v1.Node/Attest", Streaming: true}
	servertest.WantCode(t, world.Try(t, conn, attest),
		codes.ResourceExhausted)
	// Agents are not strangers, even from the same address.
	servertest.WantCode(t, world.Try(t, w.Dial(t, cert), r), codes.InvalidArgument, "no requests")
}

// Each SVID is a record in the audit log: one agent must not fill it.
func TestAgentsAreRateLimited(t *testing.T) {
	w := world.New(t, func(c *server.Config) { c.Limits = rpc.Limits{AgentRate: 0.001, AgentBurst: 8} }).Start(t)
	_, greedy := w.Agent(t, "a1", "")
	_, other := w.Agent(t, "a2", "")
	for i := range 3 {
		w.CreateEntry(t, &adminv1.Entry{
			Selectors: []string{"agent:kind:join_token", "unix:uid:9"},
			SpiffeId:  fmt.Sprintf("spiffe://example.org/%d", i),
		})
	}
	ev := &workloadv1.Evidence{Selectors: []string{"unix:uid:9"}}
	conn := w.Dial(t, greedy)
	if r := w.IssueOne(t, conn, ev); r.Error != nil || len(r.Svids) != 3 {
		t.Fatalf("result %v", r)
	}
	if r := w.IssueOne(t, conn, ev); r.Error != nil {
		t.Fatalf("result %v", r)
	}
	// Two are left: the request is within them, its three identities are not.
	if r := w.IssueOne(t, conn, ev); r.Error == nil || codes.Code(r.Error.Code) != codes.ResourceExhausted ||
		!strings.Contains(r.Error.Message, "Try again") {
		t.Fatalf("result %v", r)
	}
	client := workloadv1.NewWorkloadClient(conn)
	_, err := client.IssueJWT(servertest.Context(t), &workloadv1.IssueJWTRequest{Evidence: ev, Audience: []string{"a"}})
	servertest.WantCode(t, err, codes.ResourceExhausted)
	_, err = client.IssueX509(servertest.Context(t),
		&workloadv1.IssueX509Request{Requests: make([]*workloadv1.X509Request, 2)})
	servertest.WantCode(t, err, codes.ResourceExhausted, "/a1 ")
	if x, j := len(w.Audit.Find(audit.IssueX509, audit.OK)), len(w.Audit.Find(audit.IssueJWT, audit.OK)); x != 6 ||
		j != 0 {
		t.Errorf("%d X.509-SVIDs and %d JWT-SVIDs are on record, want 6 and none", x, j)
	}
	if r := w.IssueOne(t, w.Dial(t, other), ev); r.Error != nil {
		t.Errorf("another agent: %v", r.Error)
	}
}

func TestFuzzSeedsExist(t *testing.T) {
	for name, pkg := range map[string]string{
		"FuzzHub": "identities/push", "FuzzSyncRequest": "identities/push", "FuzzEvidence": "identities/issuance",
		"FuzzDownstreamKeys": "authority",
	} {
		if seeds, _ := filepath.Glob(filepath.Join(pkg, "testdata", "fuzz", name, "*")); len(seeds) == 0 {
			t.Errorf("%s has no seeds: is testdata there?", name)
		}
	}
}
