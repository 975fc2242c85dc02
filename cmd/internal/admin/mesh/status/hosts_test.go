package status

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/hostnames"
)

func TestAdviceAboutHosts(t *testing.T) {
	// The call that strict mode would deny was an hour ago.
	for name, c := range map[string]struct {
		peer, listed  string
		resolved      string // the address at which db.example.com has been called since
		verdict, text string
	}{
		"an address":        {"192.0.2.1", "", "", Blocked, "may change"},
		"a name":            {"example.com.", "a.test:1", "", Blocked, `outside-hosts: "example.com:80,a.test:1"`},
		"a useless name":    {"db.example.com.", "*.example.com:80", "", Blocked, "did not allow"},
		"a name, since":     {"db.example.com.", "*.example.com:80", "192.0.2.1", Ready, ""},
		"only listed":       {"192.0.2.1", "db.example.com:80", "", Blocked, "--since"},
		"replaced":          {"192.0.2.1", "db.example.com:80", "192.0.2.1", Ready, ""},
		"replaced, IPv6":    {"2001:db8::1", "db.example.com:80", "2001:db8::1", Ready, ""},
		"a rare other host": {"192.0.2.2", "db.example.com:80", "192.0.2.1", Blocked, "--since"},
		"a wildcard":        {"192.0.2.1", "*.example.com:80", "192.0.2.1", Blocked, "--since"},
		"many addresses":    {identity.Folded, "db.example.com:80", "192.0.2.1", Blocked, "--since"},
		"no longer listed":  {"192.0.2.1", "db.example.com:81", "192.0.2.1", Blocked, ""},
	} {
		w := newWorld()
		w.outside(c.peer)
		w.web.OutsideHosts = strings.Fields(c.listed)
		if c.resolved != "" {
			w.calledHostAt(c.resolved)
		}
		n := Build(w.Input).Namespaces[0]
		if said := fmt.Sprint(n.Obstacles, n.Notes); n.Verdict != c.verdict || !strings.Contains(said, c.text) {
			t.Errorf("%s: got %s with %s, want %s with %q", name, n.Verdict, said, c.verdict, c.text)
		}
	}
}

func (w *world) calledHostAt(address string) {
	w.saw(time.Minute, flow{
		Kind: identity.TrafficOutside, To: id("shop", "web"), Peer: "db.example.com.",
		Reason: hostnames.ReasonHasAddress + address,
	})
}

// A database's reader endpoint gives the proxy the program's address only at some lookups.
func TestAHostThatOnlySometimesHasTheAddress(t *testing.T) {
	w := newWorld()
	w.web.OutsideHosts = []string{"db.example.com:80"}
	w.outside("192.0.2.1")
	w.Traffic[1].Reason = hostnames.ReasonOtherAddress
	w.calledHostAt("192.0.2.1")
	if got := Build(w.Input).Namespaces[0].Verdict; got != Blocked {
		t.Errorf("the verdict is %s, want %s", got, Blocked)
	}
}

// A connection that fails or stays unused has no server name, so a host's addresses appear beside its name.
func TestNamesComeBeforeAStar(t *testing.T) {
	w := newWorld()
	for i := range maxAddresses + 1 {
		w.outside(fmt.Sprint("192.0.2.", i))
	}
	check := func(want string) {
		t.Helper()
		var got string
		for _, o := range Build(w.Input).Namespaces[0].Obstacles {
			got += o.Paste
		}
		if got != want {
			t.Errorf("the report says to paste %q, want %q", got, want)
		}
	}
	check(`countersign.io/outside: "*:80"`)

	w.outside("db.example.com.")
	check(`countersign.io/outside-hosts: "db.example.com:80"`)

	w.web.OutsideHosts = []string{"db.example.com:80"}
	for i := range maxAddresses {
		w.calledHostAt(fmt.Sprint("192.0.2.", i))
	}
	check(`countersign.io/outside: "192.0.2.8/32:80"`)
}

func TestARangeReplacesANameOnlyIfItHasItsAddress(t *testing.T) {
	start := func(w *world) {
		w.outside("db.example.com.")
		w.calledHostAt("192.0.2.1")
	}
	checkSteps(t, start, map[string]stepCase{
		"the host's range": {func(w *world) { w.web.Outside = []string{"192.0.2.0/24"} }, "ready ready ready", ""},
		"a rollback to another range": {
			func(w *world) { w.web.Outside = []string{"10.0.0.0/8"} }, "ready blocked blocked", "db.example.com:80",
		},
	})
}
