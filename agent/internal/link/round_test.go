package link

import (
	"context"
	"errors"
	"net"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

func refuse(context.Context, string, string) (net.Conn, error) { return nil, syscall.ECONNREFUSED }

// The outage may have been that of the agent's own network, and then the other members are ready.
func TestHungMemberGetsNoLongerWaitAfterAnOutage(t *testing.T) {
	for name, row := range map[string]struct{ noHandshake, noProbe bool }{
		"in the handshake":   {noHandshake: true},
		"in every call":      {noProbe: true},
		"only in the stream": {},
	} {
		synctest.Test(t, func(t *testing.T) {
			l := linkTo(t, &member{frozen: row.noProbe, readyAt: time.Now().Add(time.Hour)}, &member{})
			connect := l.dialer.Connect
			l.dialer.Connect = refuse
			_, err := l.Connect(t.Context(), ConnectTimeout(0), 0)
			l.Down(err)
			synctest.Wait()

			l.dialer.Connect = func(ctx context.Context, network, addr string) (net.Conn, error) {
				if row.noHandshake && addr == "m0:1" {
					conn, _ := net.Pipe()
					return conn, nil
				}
				return connect(ctx, network, addr)
			}
			begun := time.Now()
			must(l.Connect(t.Context(), ConnectTimeout(1), 0)).Close()
			if took := time.Since(begun); took != BusyAfter {
				t.Errorf("a member that hangs %s delayed the session by %v, want %v", name, took, BusyAfter)
			}
		})
	}
}

func TestRefusedConnectionNeedsNoClient(t *testing.T) {
	l := linkTo(t, &member{})
	l.dialer.Connect = refuse

	const want = "unavailable: member m0:1: connection refused"
	if _, err := l.Connect(t.Context(), time.Hour, 0); !errors.Is(err, identity.ErrUnavailable) || err.Error() != want {
		t.Errorf("error = %v, want %s", err, want)
	}

	attempt := testing.AllocsPerRun(20, func() { _, _ = l.open(t.Context(), "m0:1", nil, time.Hour, nil) })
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
