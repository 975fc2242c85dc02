package proxy

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// instances starts n inbound proxies of db on one port of different addresses. Each program answers with its number.
// The caller's route has a name for all of them.
func instances(t *testing.T, n int) (all []*world, caller *running) {
	ca := newAuthority("example.org")
	var ips []netip.Addr
	var port uint16
	for i := range n {
		ips = append(ips, netip.AddrFrom4([4]byte{127, 0, 3, byte(i + 1)}))
		l := must(net.Listen("tcp", netip.AddrPortFrom(ips[i], port).String()))
		port = portOf(l.Addr().String())

		w := &world{ca: ca, program: listen(t)}
		w.running = start(t, l, Config{Inbound: []Inbound{{Listener: l, Target: w.program.Addr().String()}}})
		w.SetIdentity(ca.issue(db), bundles(ca))
		w.setRules(allow(web))
		go func() {
			for c, err := w.program.Accept(); err == nil; c, err = w.program.Accept() {
				fmt.Fprint(c, i)
				c.Close()
			}
		}()
		all = append(all, w)
	}
	return all, all[0].callerByName(port, ips...)
}

func (w *world) callerByName(port uint16, ips ...netip.Addr) *running {
	l := listen(w.t)
	r := start(w.t, l, Config{
		Outbound: []Outbound{{Listener: l, Target: fmt.Sprint("db.test:", port), ID: spiffeid.RequireFromString(db)}},
		lookup: func(context.Context, string, string) ([]netip.Addr, error) {
			if len(ips) == 0 {
				return nil, errors.New("no such host")
			}
			return ips, nil
		},
	})
	r.SetIdentity(w.ca.issue(web), bundles(w.ca))
	return r
}

// calls is so many that each of three instances gets one, except in one run of 10^17.
const calls = 100

// answers makes calls one after another, and counts them by the answer. A call that fails has the answer "".
func (r *running) answers() map[string]int {
	counts := map[string]int{}
	for range calls {
		var answer []byte
		if c, err := net.Dial("tcp", r.address); err == nil {
			answer, _ = io.ReadAll(keep(r.t, c))
			c.Close()
		}
		counts[string(answer)]++
	}
	return counts
}

func TestRouteSpreadsConnections(t *testing.T) {
	t.Parallel()
	_, caller := instances(t, 3)
	if got := caller.answers(); got["0"] == 0 || got["1"] == 0 || got["2"] == 0 || got[""] > 0 {
		t.Errorf("answers = %v, want some from each instance, and no failure", got)
	}
}

func TestRoutePassesOverAFailedInstance(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		harm func(*world)
		lost int
	}{
		"a dead proxy":   {func(w *world) { w.Close() }, 0},
		"another ID":     {func(w *world) { w.SetIdentity(w.ca.issue(other), bundles(w.ca)) }, 0},
		"a dead program": {func(w *world) { w.program.Close() }, 1}, // the call by which its proxy learns of it
	} {
		all, caller := instances(t, 3)
		c.harm(all[0])
		if got := caller.answers(); got["0"] > 0 || got["1"] == 0 || got["2"] == 0 || got[""] != c.lost {
			t.Errorf("%s: answers = %v, want %d lost, and the rest from the two other instances", name, got, c.lost)
		}
		if got := caller.TakeTraffic(); len(got) > 0 {
			t.Errorf("%s: the caller reports %+v, want no failure for a call that another instance took", name, got)
		}
	}
}

func TestRouteNeverTriesElsewhereAfterADenial(t *testing.T) {
	t.Parallel()
	all, caller := instances(t, 2)
	all[0].setRules(deny(web))

	got := caller.answers()
	if denied := int(all[0].statsOf(web).DeniedConnections); denied == 0 || got[""] != denied || got["0"] > 0 {
		t.Errorf("answers = %v, want a failed call for each of the %d denials", got, denied)
	}
}

func TestRouteReportsACallThatNoInstanceTook(t *testing.T) {
	t.Parallel()
	all, caller := instances(t, 2)
	for _, w := range all {
		w.Close()
	}
	for _, r := range []*running{caller, all[0].callerByName(1)} {
		r.wantRefusal(nil)
		r.awaitFailure(db, web, identity.FailedUnreachable)
	}
}

func TestCallerReportsThatItWasTurnedAway(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	caller := w.callerOf(w.program.Addr().String(), db, Limits{})
	caller.attempt()

	destination := w.accepted()
	wantText(t, destination, "\x16\x03") // an earlier reset could fail the dial instead
	destination.SetLinger(0)
	destination.Close()
	caller.awaitFlow(func(f identity.Flow) bool { return strings.Contains(f.Reason, "program is down") })
}

func TestRouteKeepsItsHostAsServerName(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	client := w.callerByName(portOf(w.program.Addr().String()), netip.MustParseAddr("127.0.0.1")).dial()
	server := tls.Server(w.accepted(), w.state.Load().creds.serverConfig(w.Proxy, ProtocolTCP))
	pass(t, server, client, "hello")
	if got := server.ConnectionState().ServerName; got != "db.test" {
		t.Errorf("server name = %q, want db.test", got)
	}
}

func TestRoutePrefersIPv4AndAvoidsFailedAddresses(t *testing.T) {
	t.Parallel()
	const v4, v6 = "192.0.2.1:1", "[2001:db8::1]:1"
	caller := newWorld(t).callerByName(1, netip.MustParseAddr("2001:db8::1"), netip.MustParseAddr("::ffff:192.0.2.1"))
	wantOrder := func(when string, want ...string) {
		t.Helper()
		if got := must(caller.addressesOf(destination{target: "db.test:1"})); !slices.Equal(got, want) {
			t.Errorf("%s: order = %v, want %v", when, got, want)
		}
	}

	wantOrder("at first", v4, v6)
	caller.balancer.note(v4, false)
	wantOrder("after a failure", v6, v4)
	caller.balancer.failed[v4] = time.Now().Add(-addressPause)
	wantOrder("after the pause", v4, v6)
	wantOrder("while one connection tries the address", v6, v4)
	caller.balancer.note(v4, true)
	wantOrder("after its success", v4, v6)
	wantOrder("from then on", v4, v6)
}

func TestInboundRefusesBeforeTheHandshakeUntilItsProgramIsBack(t *testing.T) {
	t.Parallel()
	// No other test uses this address, so none can take the program's port while it is down.
	program := must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 4, 1)}))
	address := program.Addr().(*net.TCPAddr)
	w := newWorld(t, func(c *Config) { c.Inbound[0].Target = address.String() })
	w.program = program
	w.through(w.dialTLS(w.as(web))) // a probe would be the program's first connection

	program.Close()
	wantBroken(t, w.dialTLS(w.as(web)))
	for range 2 {
		if c, err := tls.Dial("tcp", w.address, w.as(web)); err == nil {
			c.Close()
			t.Fatal("a handshake succeeded, although the program is known to be down")
		}
	}

	w.program = must(net.ListenTCP("tcp", address))
	defer w.program.Close()
	client := w.dialTLS(w.as(web))
	wantEOF(t, w.accepted()) // the only probe
	w.through(client)
	w.through(w.dialTLS(w.as(web)))
}
