package raft

import (
	"log/slog"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// Each connection's first byte is read by its own goroutine, so the kinds become known in any order.
func TestOldestConnectionsAreClosedInAnyOrderOfReading(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMux(&Node{log: slog.New(slog.DiscardHandler)})
		var conns []*trackedConn
		accept := func() *trackedConn {
			time.Sleep(time.Millisecond) // on the fake clock
			pipe, _ := net.Pipe()
			conn, err := m.track(&trackedConn{Conn: pipe, peer: "m2", accepted: true})
			if err != nil {
				t.Fatal(err)
			}
			conns = append(conns, conn)
			return conn
		}
		wantClosed := func(want ...int) {
			t.Helper()
			var got []int
			for i, conn := range conns {
				if conn.ended() {
					got = append(got, i)
				}
			}
			if !slices.Equal(got, want) {
				t.Errorf("got the closed connections %v, want %v", got, want)
			}
		}
		readLast := accept()
		for range maxPeerConns {
			m.setKind(accept(), connForward)
		}
		wantClosed()
		m.setKind(readLast, connForward)
		wantClosed(0)

		// A connection can be closed by another's goroutine before its own goroutine enforces the limit.
		accept().kind = connForward
		m.limitConns(readLast)
		wantClosed(0, 1)
	})
}
