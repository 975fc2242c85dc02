package resolve

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

type fakeConn struct {
	net.Conn
	to string
}

// connect reaches every address except "dead", which drops packets, and "closed".
func connect(ctx context.Context, _, address string) (net.Conn, error) {
	switch address {
	case "dead:1":
		<-ctx.Done()
		return nil, ctx.Err()
	case "closed:1":
		return nil, errors.New("refused")
	}
	return fakeConn{to: address}, nil
}

func TestDial(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		type step struct {
			what  string
			delay time.Duration
			ips   string
			err   error
			want  string
		}
		answers := make(chan step, 1)
		d := &Dialer{Connect: connect, Lookup: func(context.Context, string) ([]string, error) {
			s := <-answers
			time.Sleep(s.delay)
			return strings.Fields(s.ips), s.err
		}}
		failure, removed := &net.DNSError{Err: "SERVFAIL"}, &net.DNSError{Err: "NXDOMAIN", IsNotFound: true}
		for _, s := range []step{
			{"a first answer that is too slow", 5 * time.Second, "a", nil, "DNS has not answered"},
			{"the next attempt uses it", 5 * time.Second, "b", nil, "a:1"},
			{"a slow change arrives too", 5 * time.Second, "b", nil, "b:1"},
			{"a quick change counts at once", 0, "c", nil, "c:1"},
			{"a failing server", 0, "", failure, "c:1"},
			{"a server that keeps failing", 0, "", failure, "c:1"},
			{"dead addresses come first", 0, "dead closed dead d", nil, "d:1"},
			{"no address works", 0, "closed dead", nil, "refused"},
			{"the name is removed", 0, "", removed, "NXDOMAIN"},
			{"and stays forgotten", 0, "", failure, "SERVFAIL"},
		} {
			answers <- s
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			got := fmt.Sprint(d.Dial(ctx, "ca.test:1"))
			cancel()
			if !strings.Contains(got, s.want) {
				t.Errorf("%s: %s, want %s", s.what, got, s.want)
			}
			time.Sleep(time.Minute)
		}
	})
}

func TestRaceClosesALateConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		late, peer := net.Pipe()
		winner, _, ok := new(Dialer).Race(t.Context(), []string{"slow", "quick"},
			func(ctx context.Context, address string) (net.Conn, error) {
				if address == "quick" {
					return fakeConn{}, nil
				}
				<-ctx.Done() // it succeeds just as it is cancelled
				return late, nil
			}, func(address string, err error) { t.Errorf("%s failed with %v, want no failure", address, err) })
		if winner != "quick" || !ok {
			t.Errorf("Race = %q, %v; want quick", winner, ok)
		}
		if _, err := peer.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
			t.Errorf("the loser's peer read %v, want EOF", err)
		}
	})
}
