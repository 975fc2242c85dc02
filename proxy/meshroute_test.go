package proxy

import (
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/internal/mesh/meshroute"
	"countersign.io/countersign/mesh"
)

// machine starts an outbound proxy with the ID own, whose route sends the server name to the world.
func (w *world) machine(own, expect, serverName string) *running {
	l := meshroute.Listener{Listener: listen(w.t), ServerName: serverName}
	out := Outbound{Listener: l, Target: w.address, ID: spiffeid.RequireFromString(expect)}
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
