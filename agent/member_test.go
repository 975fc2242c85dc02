package agent

import (
	"context"
	"path"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestWithMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		members := map[string]*member{}
		for _, name := range []string{"a", "b"} {
			m := c.memoryMember(name)
			members[m.addr] = m
		}
		a := run(t, c.config())
		used, away := make(chan string, 100), make(chan error, 100)
		go a.WithMembers(t.Context(), func(err error) { away <- err },
			func(ctx context.Context, conn grpc.ClientConnInterface) {
				// A call may also fail because its session is just ending.
				if err := conn.Invoke(ctx, "/later.Service/Call", nil, nil); status.Code(err) == codes.Unimplemented {
					used <- path.Base(conn.(*grpc.ClientConn).Target())
				}
				<-ctx.Done()
			})
		for len(members) > 0 {
			select {
			case addr := <-used:
				if members[addr] != nil { // a member may answer once more while it stops
					members[addr].stop()
					delete(members, addr)
				}
			case <-time.After(time.Minute):
				t.Fatalf("%d members were never used", len(members))
			}
		}
		if err := <-away; err == nil {
			t.Error("there is no member, and no reason")
		}
	})
}

func TestWithMembersMovesOnAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.memoryMember("b")
		a, used := run(t, c.config()), make(chan *grpc.ClientConn)
		go a.WithMembers(t.Context(), func(error) {}, func(ctx context.Context, conn grpc.ClientConnInterface) {
			err := conn.Invoke(ctx, "/later.Service/Call", nil, nil)
			if status.Code(err) != codes.Unimplemented && ctx.Err() == nil {
				t.Errorf("the member was not reached: %v", err)
			}
			select {
			case used <- conn.(*grpc.ClientConn):
			case <-ctx.Done():
			}
		})
		if first, second, third := <-used, <-used, <-used; first.Target() == second.Target() || third != first {
			t.Errorf("used %s, %s and %s; want the agent's own connection, another member, and the first again",
				first.Target(), second.Target(), third.Target())
		}
	})
}
