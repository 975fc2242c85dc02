package controller

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

const (
	northSandbox = "from: {cluster: north, namespace: sandbox}"
	denyNorth    = "action: deny, " + northSandbox + ", to: {namespace: shop}"
)

// setNorth registers or deletes a second Kubernetes cluster.
func (w *ruleWorld) setNorth(registered bool) {
	delete(w.member.clusters, "north")
	if registered {
		w.member.clusters["north"] = &adminv1.KubeCluster{Name: "north", DefaultId: "/north/ns/{k8s:ns}/sa/{k8s:sa}"}
	}
	w.feed(identity.Change{KubeCluster: "north"})
}

func TestHeldAllowKeepsWhatItCovers(t *testing.T) {
	const (
		soon   = ", expiresAt: 2030-01-01T00:00:00Z"
		later  = ", expiresAt: 2031-01-01T00:00:00Z"
		one    = ", ports: [80]"
		two    = ", ports: [80, 81]"
		kept   = "Allows Conflict"
		lost   = "None Conflict"
		whole  = "Allows Ready Delivered"
		orders = ", http: [{path: /orders/*}]"
	)
	web := calls("allow", "web", "db")
	for name, c := range map[string]struct{ before, after, want string }{
		"a further port":               {web + one, web + two, kept},
		"all ports":                    {web + one, web, kept},
		"more callers":                 {web, calls("allow", "*", "db"), kept},
		"more requests":                {web + orders, web + ", http: [{path: /*}]", kept},
		"a further port for longer":    {web + one + soon, web + two + later, kept},
		"a further port for good":      {web + one + soon, web + two, kept},
		"a shadow allow is enforced":   {web + ", shadow: true", web, "Shadow Conflict"},
		"a port fewer":                 {web + two, web + one, whole},
		"another port":                 {web + one, web + ", ports: [81]", lost},
		"another caller":               {web, calls("allow", "bob", "db"), lost},
		"a further port in the shadow": {web + one, web + two + ", shadow: true", "Shadow Ready Delivered"},
		"an invalid edit":              {web + one, web + two + ambiguous, "None Refused"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newRuleWorld(t)
			w.setNorth(true)
			w.apply("d", denyNorth)
			w.apply("a", c.before)
			w.settle()
			w.setNorth(false)
			w.shows("d", "Denies Refused", "not registered")

			revision := w.rules.revision
			w.apply("a", c.after)
			w.shows("a", c.want)
			w.restart()
			w.shows("a", c.want)
			if c.want != kept {
				return
			}

			w.shows("a", kept, "on hold, because the deny Intention d", "last applied version remains")
			if w.rules.revision != revision {
				t.Errorf("got %d writes while the allow is held, want none", w.rules.revision-revision)
			}
			w.remove("d")
			w.shows("a", "Allows Ready Delivered")
		})
	}
}

func TestHeldAllowStillWithdraws(t *testing.T) {
	web := calls("allow", "web", "db")
	for name, c := range map[string]struct{ before, after, left string }{
		"one port for another": {"ports: [80, 82]", "ports: [80, 81]", "on port 80\n"},
		"fewer requests": {
			"ports: [80]", "ports: [80, 81], http: [{path: /orders/*}]", "on port 80 that are * /orders/*\n",
		},
		"an earlier expiry": {
			"ports: [80], expiresAt: 2031-01-01T00:00:00Z", "ports: [80, 81], expiresAt: 2030-01-01T00:00:00Z",
			"on port 80 until 2030-01-01T00:00:00Z\n",
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newRuleWorld(t)
			w.apply("a", web+", "+c.before)
			w.settle()
			w.apply("d", calls("deny", "eve", "db")+ambiguous)
			w.apply("a", web+", "+c.after)
			w.shows("a", "Allows Conflict", c.left)
			w.holds("allow web db")
			revision := w.rules.revision
			w.restart()
			w.later(time.Hour)
			if w.rules.revision != revision {
				t.Errorf("got %d writes after a restart, want none", w.rules.revision-revision)
			}
		})
	}
}

func TestExpiredAllowIsHeld(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("a", calls("allow", "*", "db")+", expiresAt: "+w.now.Add(time.Hour).Format(time.RFC3339))
	w.settle()
	w.later(time.Hour)

	w.apply("d", calls("deny", "eve", "db")+ambiguous)
	w.apply("a", calls("allow", "*", "db"))
	w.shows("a", "Expired Conflict", "on hold")
}

func TestInterruptedDeniesStayAndAreBounded(t *testing.T) {
	w := newRuleWorld(t)
	w.r.quota = 2
	w.rules.fault = func(r *identity.Intention) error {
		if r == nil {
			return identity.ErrUnavailable
		}
		return nil
	}
	for i := range 4 {
		w.apply("d", calls("deny", fmt.Sprint("v", i), "db"))
		w.settle()
	}
	w.holds("deny v0 db", "deny v1 db", "deny v2 db", "deny v3 db")

	w.apply("d", calls("deny", "last", "db"))
	w.holds("deny last db", "deny v1 db", "deny v2 db", "deny v3 db")
	w.rules.fault = nil
	w.later(retryMost)
	w.holds("deny last db")
}

// A crash can leave a resource with its new allow and an earlier deny. If the resource is edited again, that allow must
// change before any other deny is lifted.
func TestAllowBesideALeftoverDenyChangesFirst(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("a", calls("deny", "eve", "db"))
	w.apply("b", calls("allow", "*", "db"))
	leftover := *w.rules.all[w.shows("a", "Denies Ready Delivered").Status.Rule]
	leftover.From, leftover.ManagedBy = "spiffe://example.org/ns/shop/sa/bob", ruleOwner("main", "shop", "b")
	w.rules.set("leftover", &leftover)

	w.wrote = func() {
		if enforced(slices.Collect(maps.Values(w.rules.all)), w.now)[modelCall{from: "eve", to: "db", port: 80}] {
			t.Errorf("eve may call db at revision %d, although she may not before or after", w.rules.revision)
		}
	}
	w.apply("a", calls("allow", "web", "api"))
	w.apply("b", calls("allow", "web", "db"))
	w.holds("allow web api", "allow web db")
}
