package link

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/connectivity"
)

// A second connection would be verified only as at first contact, and the session would send tokens over it.
func TestAttestingConnectsOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var dials atomic.Int32
		l := New(Config{Dial: func(context.Context, string) (net.Conn, error) {
			dials.Add(1)
			return nil, errors.New("refused")
		}})
		conn, err := l.DialToAttest("a:1", &tls.Config{}, AttemptTimeout, AttemptTimeout, nil)
		if err != nil {
			t.Fatal(err)
		}
		conn.Connect()
		time.Sleep(time.Minute)
		if n := dials.Load(); n != 1 {
			t.Errorf("%d connections, want 1", n)
		}
		l.Keep(conn)
		if l.Keep(nil); conn.GetState() != connectivity.Shutdown {
			t.Error("a kept connection that nobody used stays open")
		}
	})
}
