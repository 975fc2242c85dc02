package link

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

func refuse(context.Context, string, string) (net.Conn, error) { return nil, syscall.ECONNREFUSED }

func TestConnectionsWhileMembersStart(t *testing.T) {
	freeze := func(context.Context, string, string) (net.Conn, error) {
		conn, _ := net.Pipe()
		return conn, nil
	}
	for name, row := range map[string]struct {
		before   func(context.Context, string, string) (net.Conn, error) // in the previous round
		outage   bool
		election time.Duration
		want     int32
	}{
		"all were stopped":         {refuse, true, 2 * time.Second, 1},
		"the start takes too long": {refuse, true, startingFor + time.Second, 3},
		"they were frozen":         {freeze, true, 2 * time.Second, 3},
		"a failover":               {refuse, false, 2 * time.Second, 3},
	} {
		synctest.Test(t, func(t *testing.T) {
			m := &member{}
			l := linkTo(t, m, m, m)
			connect := l.dialer.Connect
			l.dialer.Connect = row.before
			_, err := l.Connect(t.Context(), ConnectTimeout(0), 0)
			if row.outage {
				l.Down(err)
			}
			synctest.Wait()

			var connections atomic.Int32
			l.dialer.Connect = func(ctx context.Context, network, addr string) (net.Conn, error) {
				connections.Add(1)
				return connect(ctx, network, addr)
			}
			m.readyAt = time.Now().Add(row.election)
			must(l.Connect(t.Context(), ConnectTimeout(1), 0)).Close()
			if got := connections.Load(); got != row.want || time.Now().After(m.readyAt) {
				t.Errorf("%s: %d connections and a session %v after the election, want %d and no delay",
					name, got, time.Since(m.readyAt), row.want)
			}
		})
	}
}

func TestRefusedConnectionNeedsNoClient(t *testing.T) {
	l := linkTo(t, &member{})
	l.dialer.Connect = refuse

	var err error
	attempt := testing.AllocsPerRun(20, func() { _, err = l.open(t.Context(), "m0:1", nil, time.Hour, nil) })
	if !errors.Is(err, identity.ErrUnavailable) || !strings.Contains(err.Error(), "connection refused") {
		t.Errorf("error = %v, want an unavailable member and the cause", err)
	}
	client := testing.AllocsPerRun(20, func() { must(l.dialAs("m0:1", nil, time.Hour, nil)).Close() })
	if attempt >= client {
		t.Errorf("a refused attempt has %v allocations, want fewer than the %v of an unused client", attempt, client)
	}
}

func TestUnusedConnectionIsClosed(t *testing.T) {
	for _, used := range []bool{false, true} {
		conn, _ := net.Pipe()
		dial, closeUnused, _ := dialAhead(t.Context(), "m0:1", func(context.Context, string) (net.Conn, error) {
			return conn, nil
		})
		if used {
			must(dial(t.Context(), "m0:1"))
		}

		closeUnused()
		if open := conn.SetDeadline(time.Time{}) == nil; open != used {
			t.Errorf("the connection is open: %t, want %t", open, used)
		}
	}
}
