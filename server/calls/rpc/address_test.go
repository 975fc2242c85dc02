package rpc

import (
	"crypto/tls"
	"io"
	"net"
	"net/netip"
	"testing"

	"countersign.io/countersign/api"
)

// connFrom is a connection that comes from an address of the test's choice.
type connFrom struct {
	net.Conn
	address stringAddr
}

func (c connFrom) RemoteAddr() net.Addr { return c.address }

func TestCallerHasItsWholeAddress(t *testing.T) {
	w := newWorldOn(t, ListenConfig{})
	for from, want := range map[stringAddr]string{
		"[fd00:1::5]:1": "fd00:1::5", "[fe80::7%eth0]:1": "fe80::7", "[::ffff:192.0.2.1]:1": "192.0.2.1",
	} {
		for _, alpn := range []string{ALPN, api.ALPNAttest} { // an agent that has joined, and one that attests
			ours, theirs := net.Pipe()
			t.Cleanup(func() { ours.Close(); theirs.Close() })
			go w.port.handshake(t.Context(), w.port.admit(connFrom{ours, from}))
			client := tls.Client(theirs, w.tlsClient(t, w.certificate(t, someAgent), alpn))
			if err := client.Handshake(); err != nil {
				t.Fatal(err)
			}
			go io.Copy(io.Discard, client)

			c, err := w.port.Agents().Accept()
			if err != nil {
				t.Fatal(err)
			}
			if got := c.(*conn).caller.IP(); got != want {
				t.Errorf("with %s from %s: the caller's address is %s, want %s", alpn, from, got, want)
			}
			c.Close()
		}
	}
}

func TestCallsOfAnIPv6NetworkShareALimit(t *testing.T) {
	l, err := newLimits(Limits{GuestRate: 1e-6, GuestBurst: 1})
	if err != nil {
		t.Fatal(err)
	}
	for _, call := range []struct {
		from    string
		allowed bool
	}{{"fd00:1::5", true}, {"fd00:1::6", false}, {"fd00:2::5", true}} {
		if err := l.allow(netip.MustParseAddr(call.from)); (err == nil) != call.allowed {
			t.Errorf("a call from %s: got error %v, want it allowed: %t", call.from, err, call.allowed)
		}
	}
}
