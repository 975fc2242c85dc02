package proxy

import (
	"net/netip"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

// The program has dialled port 443 of a Service, and the network plugin has put an endpoint in its place.
func TestOutsideByAnEndpoint(t *testing.T) {
	t.Parallel()
	ca := newAuthority("example.org")
	on := func(port uint16, r *identity.Intention) *identity.Intention { r.Ports = []uint16{port}; return r }
	for name, tt := range map[string]struct {
		annotation string
		rule       *identity.Intention
		ownPod     bool
		want       bool
	}{
		"nothing allows":                      {"db.other", nil, false, false},
		"the Service":                         {"db.legacy", nil, false, true},
		"the Service's port":                  {"db.legacy:443", nil, true, true},
		"another port":                        {"db.legacy:80", nil, false, false},
		"any address on the Service's port":   {"*:443", nil, false, false},
		"a rule":                              {"", on(443, allow(web)), false, true},
		"a rule for another port":             {"", on(80, allow(web)), false, false},
		"a deny beside the annotation":        {"db.legacy", deny(web), false, false},
		"a deny of the Service's own pod":     {"*", on(443, deny(web)), true, false},
		"a deny of whoever lists the address": {"*", deny(web), false, true},
	} {
		w, _ := newSource(t, ca, tt.annotation)
		answer := legacyAnswer(KindOutside)
		if tt.rule != nil {
			answer = legacyAnswer(KindOutside, tt.rule)
		}
		if answer.EndpointOf = map[uint16][]OutsideService{443: answer.Services}; !tt.ownPod {
			answer.Services = nil
		}
		c := &conn{p: w.Proxy, plain: newOutside(netip.MustParseAddrPort("192.0.2.1:6443"), answer)}
		if d := c.decidePlain(w.state.Load(), time.Now()); (d.Verdict == intention.Allowed) != tt.want {
			t.Errorf("%s: %+v", name, d)
		}
	}
}
