package controller

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/client/interceptor"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// calls is the spec of a rule between two service accounts. A star stands for all of namespace shop.
func calls(action, from, to string) string {
	spec := fmt.Sprintf("action: %s, from: {serviceAccount: %s}, to: {serviceAccount: %s}", action, from, to)
	return strings.ReplaceAll(spec, "serviceAccount: *", "namespace: shop")
}

const ambiguous = ", http: [{path: /a/../b}]"

func TestIntentionLife(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("a", calls("allow", "web", "db")+", ports: [81, 80], note: why, "+
		"http: [{method: GET, path: /orders/*, headers: [{name: X-Tenant, value: red}]}]")
	o := w.shows("a", "Allows Ready Delivered", "2 of 2 agents", "allows calls from ~/ns/shop/sa/web to "+
		`~/ns/shop/sa/db on port 80 or 81 that are GET /orders/* x-tenant="red"`)
	if r := w.rules.all[o.Status.Rule]; r.ManagedBy != "intention/main/shop/a" || r.Note != "why" ||
		len(o.Finalizers) != 1 {
		t.Errorf("%+v of %+v", r, o)
	}
	w.rests()
	w.apply("a", calls("deny", "web", "db")+", shadow: true")
	w.shows("a", "Shadow Ready Delivered", "not enforced): would deny")
	w.apply("a", calls("deny", "web", "*"))
	w.holds("deny web *")
	w.apply("b", calls("allow", "web", "db"))
	w.shows("b", "Beaten Ready Delivered", "Intention a denies")

	patches, revision := w.asked, w.rules.revision
	w.restart()
	if w.rests(); w.asked != patches || w.rules.revision != revision {
		t.Error("a restart wrote something")
	}
	w.remove("a")
	w.shows("b", "Allows Ready Delivered")
	w.remove("b")
	if w.holds(); len(w.list())+len(w.r.book.pages)+len(w.r.book.targets.root.plain) > 0 {
		t.Errorf("left: %v, %v", w.list(), w.r.book.pages)
	}
}

func TestIntentionForeignNamespace(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("own", calls("allow", "web", "db"))
	for _, action := range []string{"allow", "deny"} {
		w.apply("shop2/"+action, calls(action, "web", "*"))
		o := w.shows("shop2/"+action, "None Refused", "does not belong to namespace shop2", "no effect")
		if len(o.Finalizers) > 0 {
			t.Error("it has a finalizer")
		}
	}
	w.holds("allow web db")
	w.apply("long", "action: deny, from: {namespace: a}, to: {namespace: shop}, http: [{path: /"+
		strings.Repeat("é", 700)+"}]") // a message that is cut must not be written again and again
	if w.rests(); len(w.said()) != 2 {
		t.Error("want one event for each refusal")
	}
}

func TestIntentionInvalidEditFailsClosed(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("a", calls("allow", "web", "db"))
	w.apply("b", calls("allow", "*", "db"))
	w.apply("d", calls("deny", "eve", "db"))
	w.settle()
	w.apply("a", calls("allow", "web", "db")+ambiguous)
	w.apply("d", calls("deny", "bob", "db")+ambiguous)
	w.apply("held", calls("allow", "bob", "*"))
	w.apply("free", calls("allow", "bob", "api"))
	for range 2 {
		w.shows("a", "None Refused", "/a/../b", "no effect")
		w.shows("d", "Denies Refused", "last applied version remains: denies calls from ~/ns/shop/sa/eve")
		w.shows("held", "None Conflict", "on hold, because the deny Intention d")
		w.holds("allow * db", "allow bob api", "deny eve db")
		w.rests()
		w.restart()
	}
	w.remove("d")
	w.holds("allow * db", "allow bob *", "allow bob api")

	// The members refuse what the controller accepts.
	w.rules.fault = func(r *identity.Intention) error {
		if r != nil {
			return identity.ErrInvalid
		}
		return nil
	}
	w.apply("b", calls("allow", "web", "db"))
	w.holds("allow bob *", "allow bob api")
}

func TestIntentionOutageDeletesNothing(t *testing.T) {
	failing := func(err error) func(*ruleWorld) {
		return func(w *ruleWorld) {
			w.rules.fault = func(r *identity.Intention) error {
				if r == nil {
					return nil
				}
				return fmt.Errorf("%w: from port %d", err, w.rules.asked) // never the same words
			}
		}
	}
	for name, fail := range map[string]func(*ruleWorld){
		"no quorum":       failing(identity.ErrUnavailable),
		"an older level":  failing(identity.ErrPrecondition),
		"no rules":        func(w *ruleWorld) { w.rules.unlisted = identity.ErrInvalid },
		"no entries":      func(w *ruleWorld) { w.member.fault = identity.ErrInvalid },
		"no kube cluster": func(w *ruleWorld) { w.member.clusters = nil },
	} {
		t.Run(name, func(t *testing.T) {
			w := newRuleWorld(t)
			w.apply("a", calls("allow", "*", "db"))
			w.apply("b", calls("allow", "web", "api"))
			w.apply("d", calls("deny", "eve", "db"))
			w.settle()
			clusters := w.member.clusters
			fail(w)
			w.restart()
			w.apply("a", calls("allow", "web", "db"))
			w.remove("d")
			w.holds("allow * db", "allow web api", "deny eve db")
			w.shows("a", "Allows Failed", "version remains")
			w.shows("b", "Allows Ready Delivered")
			w.shows("d", "Denies Failed")
			w.rules.fault, w.rules.unlisted, w.member.fault, w.member.clusters = nil, nil, nil, clusters
			w.feed(identity.Change{KubeCluster: "main"})
			w.later(retryMost)
			w.holds("allow web api", "allow web db")
			w.rests()
		})
	}
}

func TestIntentionLostAnswer(t *testing.T) {
	w := newRuleWorld(t)
	w.polled, w.rules.lost = true, identity.ErrUnavailable
	w.apply("a", calls("allow", "web", "db"))
	w.settle()
	w.later(retryMost)
	if w.shows("a", "Allows Ready Delivered"); w.rules.revision != 1 {
		t.Errorf("%d writes", w.rules.revision)
	}
}

// Eve may not call db before or after each of these changes, so she may not after any write in between.
func TestIntentionOrderOpensNoDoor(t *testing.T) {
	w := newRuleWorld(t)
	w.wrote = func() {
		var allowed, denied bool
		for _, r := range w.rules.all {
			if r.From.Matches("spiffe://example.org/ns/shop/sa/eve") {
				allowed, denied = allowed || allows(r), denied || denies(r)
			}
		}
		if allowed && !denied {
			t.Errorf("the door is open at revision %d", w.rules.revision)
		}
	}
	all, web, eve := calls("allow", "*", "db"), calls("allow", "web", "db"), calls("deny", "eve", "db")
	bob := calls("deny", "bob", "db")
	for _, state := range [][3]string{
		{all, eve}, {all, "", eve}, {eve, "", all}, {bob, "", web}, {eve, bob, all}, {bob, eve, all},
		{"", eve + ", shadow: true", web}, {eve, all}, {"", all + ambiguous}, {eve, all}, {},
	} {
		want := 0
		for i, spec := range state {
			if name := fmt.Sprint("n", i); spec != "" {
				w.apply(name, spec)
				want += 1 - strings.Count(spec, ambiguous)
			} else if w.there(named(name)) {
				w.remove(name)
			}
		}
		w.restart()
		if w.settle(); len(w.rules.all) != want {
			t.Errorf("%d rules for %q", len(w.rules.all), state)
		}
	}
}

func TestIntentionQuota(t *testing.T) {
	w := newRuleWorld(t)
	w.r.quota = 1
	w.apply("b", calls("allow", "b", "db"))
	w.settle()
	w.apply("a", calls("allow", "a", "db")) // would come first by its name
	w.apply("b", calls("allow", "c", "db"))
	w.apply("d", calls("deny", "d", "api"))
	w.apply("e", calls("deny", "e", "api"))
	w.apply("bank/a", calls("allow", "a", "db"))
	w.shows("a", "None Refused", "quota of 1")
	w.holds("allow /ns/bank/sa/a /ns/bank/sa/db", "allow c db", "deny d api")
	w.rests()
	for _, name := range []string{"b", "d", "bank/a"} {
		w.remove(name)
	}
	w.holds("allow a db", "deny e api")
}

func TestIntentionOrphans(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("a", calls("allow", "web", "db"))
	o := w.shows("a", "Allows Ready Delivered")
	others := []string{"", "intention/edge/shop/a", "intention/main2/shop/a", "intention/main/shop/a/b", "terraform"}
	for i, owner := range others {
		r := *w.rules.all[o.Status.Rule]
		r.ManagedBy = owner
		w.rules.set(fmt.Sprint("other", i), &r)
	}
	o.Finalizers = nil
	w.update(o)
	w.delete(o)
	w.rules.unlisted = identity.ErrUnavailable
	w.restart()
	w.settle()
	w.rules.unlisted = nil
	if w.later(retryMost); w.rules.all[o.Status.Rule] != nil || len(w.rules.all) != len(others) {
		t.Errorf("left: %v", w.rules.all)
	}
}

func TestIntentionStaleCache(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("a", calls("allow", "web", "db"))
	withAllow := w.list()
	w.apply("a", calls("deny", "web", "db"))
	w.settle()
	for _, old := range [][]v1alpha1.Intention{nil, withAllow} {
		w.restart()
		w.r.client = interceptor.NewClient(w.c.(client.WithWatch), interceptor.Funcs{
			List: func(_ context.Context, _ client.WithWatch, l client.ObjectList, _ ...client.ListOption) error {
				l.(*v1alpha1.IntentionList).Items = old
				return nil
			},
		})
		w.holds("deny web db")
	}
}

func TestIntentionChangesByHand(t *testing.T) {
	for _, polled := range []bool{false, true} {
		w := newRuleWorld(t)
		w.polled = polled
		byHand := func(id string, r *identity.Intention) {
			if w.rules.set(id, r); polled {
				w.feed(identity.Change{Reset: true})
			}
		}
		w.apply("a", calls("allow", "web", "db"))
		id := w.shows("a", "Allows Ready Delivered").Status.Rule
		wide := *w.rules.all[id]
		wide.From, wide.To = "spiffe://example.org/*", "spiffe://example.org/*"
		byHand(id, new(wide))
		w.holds("allow web db")
		byHand(id, nil)
		w.holds("allow web db")
		byHand("copy", new(wide))
		w.holds("allow web db")

		wide.Action, wide.ManagedBy, wide.ExpiresAt = identity.Deny, "", w.now.Add(time.Hour)
		byHand("stop", new(wide))
		w.shows("a", "Beaten Ready Delivered", "intention stop denies")
		byHand("stop", nil)
		w.shows("a", "Allows Ready Delivered")
		byHand("stop", new(wide))
		w.settle()
		w.later(time.Hour)
		w.shows("a", "Allows Ready Delivered")
		w.rests()
	}
}

func TestIntentionExpiry(t *testing.T) {
	w := newRuleWorld(t)
	inAnHour := func() string { return ", expiresAt: " + w.now.Add(time.Hour).Format(time.RFC3339) }
	w.apply("d", calls("deny", "web", "db")+inAnHour())
	id := w.shows("d", "Denies Ready Delivered", "until 2026-01-02T04:04:05Z").Status.Rule
	w.later(time.Hour)
	w.shows("d", "Expired Ready", "expired at 2026-01-02T04:04:05Z")
	w.holds("deny web db") // our clock may be ahead
	w.rules.set(id, nil)
	w.holds()
	w.rests()

	w.apply("d", calls("allow", "web", "db"))
	w.holds("allow web db")
	w.apply("d", calls("allow", "web", "db")+", expiresAt: 2020-01-01t00:00:00z")
	w.holds()

	// Our clock is behind, so the members refuse what we think is still to come.
	w.rules.now = w.now.Add(2 * time.Hour)
	w.apply("d", calls("allow", "web", "db")+inAnHour())
	w.shows("d", "None Refused", "past")
	before := w.rules.asked
	for range 60 {
		w.enqueue("shop")
		w.later(time.Minute)
	}
	if w.shows("d", "Expired Ready"); w.rules.asked-before > 15 {
		t.Errorf("%d tries in an hour", w.rules.asked-before)
	}
	w.rests()
}

func TestIntentionDelivery(t *testing.T) {
	w := newRuleWorld(t)
	w.rules.delivered = 1
	for _, name := range []string{"a", "b", "c"} {
		w.apply(name, calls("allow", name, "db"))
	}
	w.shows("a", "Allows Ready Waiting", "1 of 2 agents have this intention; waiting for node-7")
	patches := w.asked
	for range 120 {
		w.later(time.Second)
	}
	if n := w.rules.statuses; n < 5 || n > 10 || w.asked != patches {
		t.Errorf("%d questions and %d patches in two minutes", n, w.asked-patches)
	}
	w.rules.delivered, w.rules.silent = 2, []string{"ca-2"}
	w.later(deliveryMost)
	w.shows("a", "Allows Ready Unknown", "ca-2")
	w.rules.silent = nil
	w.later(deliveryMost)
	w.shows("a", "Allows Ready Delivered")
	w.rules.agents, w.rules.delivered = 0, 0
	w.apply("a", calls("allow", "a", "api"))
	w.shows("a", "Allows Ready NoProxy", "only a proxy enforces")
	w.shows("b", "Allows Ready Delivered")
	w.rests()
}

// After a failover the old leader is silent, and each question takes seconds.
func TestIntentionSilentMember(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("a", calls("allow", "web", "db"))
	w.settle()
	w.rules.silent = []string{"ca-1"}
	w.restart()
	w.shows("a", "Allows Ready Delivered")
	w.rests()
	var questions []func()
	w.r.spawn = func(f func()) { questions = append(questions, f) }
	w.apply("a", calls("allow", "web", "api"))
	w.shows("a", "Allows Ready")
	w.apply("a", calls("deny", "web", "api"))
	if w.holds("deny web api"); len(questions) != 1 {
		t.Fatalf("%d questions at once", len(questions))
	}
	w.rules.silent = nil
	questions[0]() // about the allow
	w.shows("a", "Denies Ready")
	questions[1]()
	w.shows("a", "Denies Ready Delivered")
}

// A destination belongs to a namespace only while the entries and kube clusters say so.
func TestIntentionFollowsOwnership(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("a", "action: allow, from: {serviceAccount: web}, to: {spiffeID: ~/apps/shop/*}")
	w.apply("d", calls("deny", "web", "*"))
	w.shows("a", "None Refused", "no default ID, WorkloadIdentity or entry")
	owner := w.ids.owner("db")
	if err := w.ids.syncEntries(t.Context(), owner, []*adminv1.Entry{{
		SpiffeId: "spiffe://example.org/apps/{k8s:ns}/db", Selectors: []string{"k8s:cluster:main"}, ManagedBy: owner,
	}}); err != nil {
		t.Fatal(err)
	}
	w.holds("allow web /apps/shop/*", "deny web *")
	w.shows("d", "Denies Ready Delivered", "not ~/apps/shop/*, to which Intention a allows")
	if w.give("/apps/bank/vault", "k8s:ns:bank"); len(w.queue) > 0 {
		t.Errorf("an unrelated entry enqueues %v", w.queue)
	}
	w.give("/apps/shop/vault", "k8s:ns:bank")
	w.holds("deny web *")
	w.member.clusters["spare"] = &adminv1.KubeCluster{Name: "spare", DefaultId: identity.DefaultKubeID}
	w.feed(identity.Change{KubeCluster: "spare"})
	w.shows("d", "Denies Ready Delivered", "also in Kubernetes cluster spare")
	w.member.clusters["main"].DefaultId = "/{k8s:cluster}/{k8s:ns}/{k8s:sa}"
	w.feed(identity.Change{KubeCluster: "main"})
	w.holds("deny /main/shop/web /main/shop/*")
}
