package proxy

import (
	"crypto/tls"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/mesh"
)

// machine starts an outbound proxy with the ID own, whose route sends the server name to the world.
func (w *world) machine(own, expect, serverName string) *running {
	return w.machineTo(w.address, own, expect, serverName)
}

func (w *world) machineTo(target, own, expect, serverName string) *running {
	l := listen(w.t)
	out := Outbound{Listener: l, Target: target, ID: spiffeid.RequireFromString(expect), ServerName: serverName}
	r := start(w.t, l, Config{Outbound: []Outbound{out}})
	r.SetIdentity(w.ca.issue(own), bundles(w.ca))
	return r
}

func TestRouteIntoTheMesh(t *testing.T) {
	t.Parallel()
	// On an HTTP port, the pod waits for the client however slow it is.
	w, _ := newPod(t, mesh.ProtocolHTTP, Limits{})
	for _, strict := range []bool{false, true} {
		w.SetStrict(strict)
		client := w.machine(web, db, mesh.ServerName).dial()
		must(client.Write([]byte("GET /orders HTTP/1.1\r\nHost: db\r\n\r\n")))
		wantText(t, w.accepted(), "GET /orders")

		w.machine(other, db, mesh.ServerName).wantRefusal(nil)
		w.machine(web, other, mesh.ServerName).wantRefusal(nil)
	}
}

func TestServerFirstPortWaitsForAMachine(t *testing.T) {
	t.Parallel()
	w, _ := newPod(t, mesh.ProtocolServerFirst, Limits{})
	began := time.Now()
	client, program := w.dial(), w.accepted()
	if waited := time.Since(began); waited < serverFirstSilence { // a slow machine can only make this pass
		t.Errorf("the program could greet after %v, want at least %v for a ClientHello", waited, serverFirstSilence)
	}
	pass(t, program, client, "a plaintext caller still gets its greeting")
}

// greetTooEarly answers the next ClientHello at the world's program in plaintext.
func (w *world) greetTooEarly() {
	server := w.accepted()
	wantText(w.t, server, "\x16\x03")
	must(server.Write([]byte("INFO {}\r\n")))
}

func TestRouteTriesAgainAfterAGreeting(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	client := w.machineTo(w.program.Addr().String(), web, db, mesh.ServerName).dial()
	must(client.Write([]byte("early data")))
	w.greetTooEarly()
	server := tls.Server(w.accepted(), w.state.Load().creds.serverConfig(w.Proxy, ProtocolTCP))
	wantText(t, server, "early data")
	pass(t, server, client, "only the verified greeting")
}

func TestRouteLimitsItsTries(t *testing.T) {
	t.Parallel()
	for serverName, want := range map[string]uint64{"": 1, mesh.ServerName: 2} {
		w := newWorld(t)
		machine := w.machineTo(w.program.Addr().String(), web, db, serverName)
		client := machine.dial()
		for range want {
			w.greetTooEarly()
		}
		wantBroken(t, client)
		if got := machine.statsOf(db).HandshakeFailures; got != want {
			t.Errorf("a route with the server name %q tried %d handshakes, want %d", serverName, got, want)
		}
		if hinted := machine.logged("answered in plaintext") > 0; hinted != (serverName != "") {
			t.Errorf("with the server name %q, the hint about plaintext is logged: %t, want %t",
				serverName, hinted, !hinted)
		}
	}
}

func TestHandshakeHints(t *testing.T) {
	exported := mesh.Service{Name: "db", Namespace: "shop"}.GatewayName(5432)
	for want, to := range map[string]destination{
		"add the option mesh":       {fixed: true},
		"change the route's option": {fixed: true, serverName: mesh.ServerName},
		"option mesh are exported":  {fixed: true, serverName: exported},
		"belong to another pod":     {serverName: mesh.ServerName},
		"the imported Service":      {serverName: exported},
	} {
		if got := to.handshakeHint(errTruncated); !strings.Contains(got, want) {
			t.Errorf("the hint for %+v is %q, want it to say %q", to, got, want)
		}
	}
}
