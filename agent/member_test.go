package agent

import (
	"context"
	"testing"
	"testing/synctest"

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
		used, away := make(chan string), make(chan error, 100)
		go a.WithMembers(t.Context(), func(err error) { away <- err },
			func(ctx context.Context, conn grpc.ClientConnInterface) {
				if err := conn.Invoke(ctx, "/later.Service/Call", nil, nil); status.Code(err) != codes.Unimplemented {
					t.Errorf("a service that the member lacks: %v", err)
				}
				addr, _ := a.link.status()
				used <- addr
				<-ctx.Done()
			})
		for range 2 {
			addr := <-used
			members[addr].stop()
			delete(members, addr)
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
