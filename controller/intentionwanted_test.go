package controller

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func (w *ruleWorld) passes(from, to string, port uint16) bool {
	return enforced(slices.Collect(maps.Values(w.rules.all)), w.now)[modelCall{from: from, to: to, port: port}]
}

// guard fails the test if, after any later write, web cannot call db on port 80, or eve can.
func (w *ruleWorld) guard() {
	w.settle()
	w.wrote = func() {
		if web, eve := w.passes("web", "db", 80), w.passes("eve", "db", 80); !web || eve {
			w.t.Errorf("at revision %d, web may call: %t, eve may call: %t; want only web", w.rules.revision, web, eve)
		}
	}
}

func (w *ruleWorld) rename(from, to, spec string) {
	w.t.Helper()
	w.apply(to, spec)
	w.remove(from)
	w.settle()
	if w.there(named(from)) {
		w.t.Errorf("%s is still Terminating", from)
	}
}

func TestRenamesLeaveNoGap(t *testing.T) {
	for name, prepare := range map[string]func(*ruleWorld){
		"ordinary":     func(*ruleWorld) {},
		"at the quota": func(w *ruleWorld) { w.r.quota = 1; w.apply("another", calls("allow", "web", "api")) },
		"a full store": func(w *ruleWorld) { w.rules.room = 2 },
		"a shared ID":  func(w *ruleWorld) { w.give(sharedID, "unix:uid:70") },
	} {
		t.Run(name, func(t *testing.T) {
			w := newRuleWorld(t)
			w.apply("allow-1", calls("allow", "*", "db"))
			w.apply("deny-1", calls("deny", "eve", "db"))
			w.guard()
			prepare(w)

			w.rename("allow-1", "new-allow", calls("allow", "*", "db"))
			w.rename("deny-1", "new-deny", calls("deny", "eve", "db"))
			w.holds("allow * db", "deny eve db")
			for _, name := range []string{"new-allow", "new-deny"} {
				o := named(name)
				w.there(o)
				if r := w.rules.all[o.Status.Rule]; r == nil || r.ManagedBy != ruleOwner("main", "shop", name) {
					t.Errorf("the rule of %s is %+v, want one that it manages", name, r)
				}
			}
			w.rests()
		})
	}
}

func TestSecondClusterLetsAnAllowShrinkButNotGrow(t *testing.T) {
	const allow = "action: allow, from: {serviceAccount: web}, to: {spiffeID: ~/shop/api}, ports: "
	w := newRuleWorld(t)
	w.give("/shop/api", "k8s:ns:shop", "k8s:sa:api")
	w.apply("a", allow+"[80, 81]")
	w.settle()
	w.setNorth(true)

	for _, c := range []struct{ ports, want string }{
		{"[80, 81, 82]", "[80 81]"}, {"[80, 81]", "[80 81]"}, {"[80, 82]", "[80]"}, {"[80]", "[80]"}, {"[81]", "[]"},
	} {
		w.apply("a", allow+c.ports)
		w.settle()
		open := slices.DeleteFunc([]uint16{80, 81, 82}, func(p uint16) bool { return !w.passes("web", "named", p) })
		if fmt.Sprint(open) != c.want {
			t.Errorf("with the ports %s, %v are open, want %s", c.ports, open, c.want)
		}
	}
}

func TestMistypedRequestTakesNothingFromTheOthers(t *testing.T) {
	w := newRuleWorld(t)
	web := calls("allow", "web", "db")
	w.apply("a", web+", http: [{path: /orders}, {path: /carts}]")
	w.settle()

	w.apply("a", web+", http: [{path: /orders}, {path: /a/../b}]")
	w.shows("a", "Allows Refused", "that are * /orders\n")
	w.apply("a", web+ambiguous)
	w.shows("a", "None Refused")
}

func TestDenyRenamedWithASlipStays(t *testing.T) {
	for name, slip := range map[string]string{
		"in its requests":    calls("deny", "eve", "db") + ambiguous,
		"in its destination": calls("deny", "eve", "DB"),
		"in its namespace":   "action: deny, from: {serviceAccount: eve}, to: {namespace: shpo, serviceAccount: db}",
		"in its SPIFFE ID":   "action: deny, from: {serviceAccount: eve}, to: {spiffeID: ~/ns/shop/db}",
	} {
		t.Run(name, func(t *testing.T) {
			w := newRuleWorld(t)
			w.apply("a", calls("allow", "*", "db"))
			w.apply("old", calls("deny", "eve", "db"))
			w.guard()

			w.rename("old", "new", slip)
			w.restart()
			w.shows("new", "Denies Refused", "remains: denies calls from ~/ns/shop/sa/eve")

			// The restart has not made an orphan of the old deny.
			w.wrote = func() {}
			w.apply("new", calls("deny", "bob", "db"))
			w.holds("allow * db", "deny bob db")
		})
	}
}

func TestDenyForAForeignDestinationLeavesOtherCallersAlone(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("foreign", "action: deny, from: {serviceAccount: eve}, to: {namespace: bank}")
	w.apply("d", calls("deny", "bob", "db"))
	w.shows("foreign", "None Refused")

	w.remove("d")
	w.apply("a", calls("allow", "*", "db"))
	w.holds("allow * db")
}

func TestRejectedDenyHoldsAnEarlierExpiry(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("old", calls("deny", "eve", "db"))
	w.settle()
	w.apply("new", calls("deny", "eve", "db")+ambiguous)
	w.apply("old", calls("deny", "eve", "db")+", expiresAt: "+w.now.Add(time.Hour).Format(time.RFC3339))
	w.shows("old", "Denies Conflict", "this deny Intention is on hold")

	w.remove("new")
	w.shows("old", "Denies Ready Delivered", "until")
}

func TestOnlyNotesAndExpiriesAreUpdatedInPlace(t *testing.T) {
	for _, action := range []string{"allow", "deny"} {
		w := newRuleWorld(t)
		id := func(more string) string {
			w.apply("a", calls(action, "web", "db")+more)
			w.holds(action + " web db")
			return slices.Collect(maps.Keys(w.rules.all))[0]
		}
		first := id("")
		for _, more := range []string{", note: why", ", expiresAt: 2030-01-01T00:00:00Z", ""} {
			if got := id(more); got != first {
				t.Errorf("%s%s: the rule's ID is %s, want %s as before", action, more, got, first)
			}
		}
		if id(", ports: [80]") == first {
			t.Errorf("%s: a change of ports has updated the rule in place", action)
		}
	}
}

func TestFullStoreUpdatesInPlace(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("a", calls("allow", "*", "db"))
	w.apply("d", calls("deny", "eve", "db"))
	w.guard()
	w.rules.room = 2

	// Eve's deny may be overwritten only after the allow has been narrowed.
	w.apply("d", calls("deny", "bob", "db"))
	w.apply("a", calls("allow", "web", "db"))
	w.holds("allow web db", "deny bob db")
	w.apply("a", calls("allow", "web", "*"))
	w.holds("allow web *", "deny bob db")
	w.apply("d", calls("allow", "bob", "db"))
	w.holds("allow bob db", "allow web *")
	w.apply("d", calls("deny", "bob", "db"))
	w.holds("allow web *", "deny bob db")

	w.apply("new", calls("allow", "job", "db"))
	w.shows("new", "None Failed", "no room")
	w.rules.room = 0
	w.later(refusedMost)
	w.shows("new", "Allows Ready Delivered")
}

func TestFailedCreationStillWithdraws(t *testing.T) {
	for name, c := range map[string]struct {
		err  error
		want []string
	}{
		"an outage": {identity.ErrUnavailable, []string{"allow * db"}}, // web still needs it
		"no room":   {identity.ErrExhausted, nil},
		"a refusal": {identity.ErrInvalid, nil},
	} {
		t.Run(name, func(t *testing.T) {
			w := newRuleWorld(t)
			w.apply("narrowed", calls("allow", "*", "db"))
			w.apply("moved", calls("allow", "eve", "api"))
			w.apply("deleted", calls("allow", "bob", "api"))
			w.settle()
			w.rules.fault = func(r *identity.Intention) error {
				if r == nil {
					return nil
				}
				return c.err
			}

			w.apply("narrowed", calls("allow", "web", "db"))
			w.apply("moved", calls("allow", "web", "api"))
			w.remove("deleted")
			w.holds(c.want...)
		})
	}
}

// The members take no copy of the rule, so it stays under the name of the deleted resource.
func TestKeptRuleHoldsNoDeletedResource(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("old", calls("allow", "web", "db"))
	w.guard()
	w.rules.fault = func(r *identity.Intention) error {
		if r == nil {
			return nil
		}
		return identity.ErrInvalid
	}
	w.rename("old", "new", calls("allow", "web", "*"))
	w.restart()
	w.holds("allow web db")

	w.wrote = func() {}
	w.remove("new")
	w.holds()
}

func TestRenameWhileEntriesCannotBeRead(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("old", calls("allow", "web", "db"))
	w.apply("unwanted", calls("allow", "bob", "db"))
	w.guard()
	w.member.fault = identity.ErrUnavailable
	w.restart()

	w.remove("unwanted")
	w.holds("allow web db")
	w.apply("new", calls("allow", "web", "db"))
	w.remove("old")
	w.holds("allow web db")

	w.member.fault = nil
	w.later(retryMost)
	w.shows("new", "Allows Ready Delivered")
}

// A rejected resource that covers everything must not let a namespace store rules without end.
func TestCarriedRulesAreBounded(t *testing.T) {
	w := newRuleWorld(t)
	w.r.quota = 2
	w.apply("all", calls("allow", "*", "db")+`, note: "two\nlines"`)
	for i := range 10 {
		w.apply("a", calls("allow", fmt.Sprint("v", i), "db"))
		w.settle()
		if len(w.rules.all) > 2*w.r.quota {
			t.Fatalf("got %d rules, want at most twice the quota", len(w.rules.all))
		}
	}
	w.remove("all")
	w.later(refusedMost)
	w.holds("allow v9 db")
}
