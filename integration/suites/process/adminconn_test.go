//go:build integration

package process

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/sdk"
)

const programID = "spiffe://" + harness.TrustDomain + "/admin/program"

func adminConnTo(w *harness.World, agent *cluster.Agent, members ...string) grpc.ClientConnInterface {
	w.T.Helper()
	me, err := sdk.Connect(w.Ctx, sdk.Config{
		Socket: agent.Endpoint(), ClientOnly: true, Log: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		w.T.Fatalf("connecting to the agent: %v", err)
	}
	w.T.Cleanup(func() { me.Close() })

	conn, err := me.AdminConn(members...)
	if err != nil {
		w.T.Fatalf("AdminConn(%q): %v", members, err)
	}
	return conn
}

// adminConnThrough returns a connection that has made a write through one of the relays. On a busy machine, a relay can
// lose the race against the member's own address, which the agent knows.
func adminConnThrough(w *harness.World, agent *cluster.Agent, relays ...string) (conn grpc.ClientConnInterface) {
	w.T.Helper()
	w.Eventually("the first write", func() error {
		var answered peer.Peer
		conn = adminConnTo(w, agent, relays...)
		if err := createToken(w.Ctx, conn, "", grpc.Peer(&answered)); err != nil {
			return err
		}
		if !slices.Contains(relays, answered.Addr.String()) {
			return fmt.Errorf("the connection goes to %s", answered.Addr)
		}
		return nil
	})
	return conn
}

func createToken(ctx context.Context, conn grpc.ClientConnInterface, name string, opts ...grpc.CallOption) error {
	request := &adminv1.CreateTokenRequest{Purpose: "agent", Name: name}
	_, err := adminv1.NewAdminClient(conn).CreateToken(ctx, request, opts...)
	return err
}

// TestAdminConnRoles checks which role enrolment needs, and that a running program follows changes of its entry.
func TestAdminConnRoles(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	agent := w.Agent()
	w.MustAdmin("scope", "create", "shop", "--id", "spiffe://"+harness.TrustDomain+"/shop/*",
		"--selector", "agent:label:team:shop")
	own := w.OnlyAgent()
	entry := w.CreateEntry(append(own, "--id", programID, "--admin-role", "operator", "--admin-scope", "shop")...)
	conn := adminConnTo(w, agent, w.Members[0].Address)

	var trailer metadata.MD
	err := createToken(w.Ctx, conn, "web-1", grpc.Trailer(&trailer))
	if status.Code(err) != codes.PermissionDenied || len(trailer.Get("countersign-request")) != 1 {
		t.Errorf("a token from an operator in a scope: got %v and %v, want PermissionDenied and an ID", err, trailer)
	}
	_, err = adminv1.NewAdminClient(conn).EvictAgent(w.Ctx, &adminv1.NameRequest{Name: own[3][len("agent:id:"):]})
	if status.Code(err) != codes.PermissionDenied {
		t.Errorf("an eviction by an operator in a scope: got %v, want PermissionDenied", err)
	}

	w.MustAdmin("entry", "delete", entry)
	entry = w.AdminEntry(agent, programID, "operator")
	w.Eventually("the role without a scope counts", func() error { return createToken(w.Ctx, conn, "web-1") })

	w.MustAdmin("entry", "delete", entry)
	if err := createToken(w.Ctx, conn, "web-2"); status.Code(err) != codes.PermissionDenied {
		t.Errorf("after the entry was deleted: got %v, want PermissionDenied", err)
	}
}

// TestAdminConnOutlasts keeps one connection through what happens to a program that runs for years.
func TestAdminConnOutlasts(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	w := harness.WorldOf(t, 3, "x509_ttl: 20s\n")
	agent := w.Agent()
	w.AdminEntry(agent, programID, "operator")
	first, second := w.Members[0], w.Members[1]
	conn := adminConnTo(w, agent, first.Address, second.Address)
	writes := func() error { return createToken(w.Ctx, conn, "") }
	w.Eventually("the first write", writes)

	// No write fails during a rotation of the root, or until the first SVIDs have expired twice over.
	began, rotated := time.Now(), make(chan error, 1)
	go func() {
		_, err := w.Admin(w.Ctx, "bundle", "rotate", "--kind", "x509", "--watch")
		rotated <- err
	}()
	for len(rotated) == 0 || time.Since(began) < 40*time.Second {
		if err := writes(); err != nil {
			t.Fatalf("a write failed %v after the rotation began: %v", time.Since(began), err)
		}
		harness.Pause(w.Ctx, 200*time.Millisecond)
	}
	if err := <-rotated; err != nil {
		t.Fatalf("rotating the root: %v", err)
	}
	if state := (&harness.Rotation{World: w}).State(); len(state.In("x509", "revoked")) != 1 {
		t.Fatalf("got the authorities %v, want the first one revoked", state.Authorities)
	}

	// A new member takes the first address, and the member at the second is removed without a successor.
	first.Stop()
	w.Eventually("the first member is removed", func() error {
		_, err := w.Admin(w.Ctx, "cluster", "remove", first.Name)
		return err
	})
	w.Prepare = func(m *cluster.Member) error {
		m.Address = first.Address
		return nil
	}
	successor, err := w.StartMember(w.Ctx)
	if err != nil {
		t.Fatalf("starting the new member: %v", err)
	}
	(&harness.Care{World: w}).Status(successor, "the new member votes", func(s *harness.ClusterStatus) bool {
		return s.FailureTolerance == 1
	})
	w.Eventually("a write at the second member", writes)
	w.MustAdmin("cluster", "remove", second.Name)
	w.Eventually("a write at the new member", func() error {
		if err := writes(); err != nil {
			return err
		}
		s, err := adminv1.NewAdminClient(conn).Status(w.Ctx, &adminv1.Empty{})
		if err == nil && s.MemberId != successor.Name {
			return fmt.Errorf("%s answered", s.MemberId)
		}
		return err
	})
}

// TestAdminConnFollowsTheMembers removes the only member that two programs were given. One of them is connected to
// that member, and the other makes its first call afterwards.
func TestAdminConnFollowsTheMembers(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 3, "")
	agent := w.Agent()
	w.AdminEntry(agent, programID, "operator")
	given := w.Members[2]
	busy, idle := adminConnThrough(w, agent, given.Address), adminConnTo(w, agent, given.Address)

	w.Eventually("the member is removed", func() error {
		_, err := w.Admin(w.Ctx, "cluster", "remove", given.Name)
		return err
	})
	if err := createToken(w.Ctx, busy, ""); status.Code(err) != codes.Unavailable {
		t.Errorf("a write at the removed member: got %v, want Unavailable", err)
	}
	w.Eventually("a write at another member", func() error { return createToken(w.Ctx, busy, "") })

	given.Stop()
	w.Eventually("the first write of the idle program", func() error { return createToken(w.Ctx, idle, "") })
}

// TestAdminConnLostAnswer checks that a write whose answer is lost is made once, and that the next call goes elsewhere.
func TestAdminConnLostAnswer(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	agent := w.Agent()
	w.AdminEntry(agent, programID, "operator")

	// Both addresses lead to the member, and a connection stops carrying answers if it was open when lose was raised.
	var lose atomic.Int32
	address := w.Members[0].Address
	conn := adminConnThrough(w, agent, lossyRelay(t, address, &lose), lossyRelay(t, address, &lose))

	lose.Add(1)
	ctx, cancel := context.WithTimeout(w.Ctx, 3*time.Second)
	defer cancel()
	if err := createToken(ctx, conn, "lost"); status.Code(err) != codes.DeadlineExceeded {
		t.Errorf("a write whose answer is lost: got %v, want DeadlineExceeded", err)
	}

	list, err := adminv1.NewJoinTokensClient(conn).ListJoinTokens(w.Ctx, &adminv1.ListJoinTokensRequest{})
	if err != nil {
		t.Fatalf("the next call: got %v, want an answer", err)
	}
	lost := slices.DeleteFunc(list.Tokens, func(token *adminv1.JoinToken) bool { return token.Name != "lost" })
	if len(lost) != 1 {
		t.Errorf("got the tokens %v, want exactly one", lost)
	}
}

// TestAdminConnSilentStream checks that a stream, which has no deadline, does not wait forever for a member that hangs.
func TestAdminConnSilentStream(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	agent := w.Agent()
	w.AdminEntry(agent, programID, "operator")

	var lose atomic.Int32
	conn := adminConnThrough(w, agent, lossyRelay(t, w.Members[0].Address, &lose))

	ctx, cancel := context.WithTimeout(w.Ctx, time.Minute)
	defer cancel()
	stream, err := adminv1.NewAdminClient(conn).QueryAudit(ctx, &adminv1.AuditQuery{Follow: true})
	if err != nil {
		t.Fatalf("following the audit log: %v", err)
	}

	lose.Add(1)
	for err == nil {
		_, err = stream.Recv()
	}
	if status.Code(err) != codes.Unavailable {
		t.Errorf("a stream from a silent member: got %v, want Unavailable", err)
	}
	if err := createToken(w.Ctx, conn, "second"); err != nil {
		t.Errorf("the next call: got %v, want an answer", err)
	}
}

func lossyRelay(t *testing.T, member string, lose *atomic.Int32) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatalf("starting a relay: %v", err)
	}
	t.Cleanup(func() { listener.Close() })

	relay := func(near net.Conn) {
		defer near.Close()
		far, err := net.Dial("tcp", member)
		if err != nil {
			return
		}
		defer far.Close()
		go io.Copy(lossyWriter{near, lose, lose.Load()}, far)
		io.Copy(far, near)
	}
	go func() {
		for near, err := listener.Accept(); err == nil; near, err = listener.Accept() {
			go relay(near)
		}
	}()
	return listener.Addr().String()
}

type lossyWriter struct {
	to     io.Writer
	lose   *atomic.Int32
	opened int32 // the value of lose when the connection began
}

func (w lossyWriter) Write(p []byte) (int, error) {
	if w.lose.Load() != w.opened {
		return len(p), nil
	}
	return w.to.Write(p)
}
