package controller

import (
	"fmt"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// give creates an operator's entry, and returns a function that deletes it.
func (w *ruleWorld) give(path string, selectors ...string) (take func()) {
	w.t.Helper()
	e, err := w.member.CreateEntry(w.t.Context(),
		&adminv1.Entry{SpiffeId: "spiffe://example.org" + path, Selectors: selectors})
	if err != nil {
		w.t.Fatal(err)
	}
	return func() {
		if _, err := w.member.DeleteEntry(w.t.Context(), &adminv1.NameRequest{Name: e.Id}); err != nil {
			w.t.Fatal(err)
		}
	}
}

// An operator's ordinary work cuts no traffic, and gives the team no new power either.
func TestIntentionSharedLater(t *testing.T) {
	w := newRuleWorld(t)
	w.give("/db", "k8s:ns:shop")
	w.apply("all", calls("allow", "web", "*"))
	w.apply("db", calls("allow", "job", "db"))
	w.apply("named", "action: allow, from: {serviceAccount: web}, to: {spiffeID: ~/db}")
	w.settle()
	w.give("/ns/shop/sa/db", "unix:uid:70")
	w.member.clusters["edge"] = &adminv1.KubeCluster{Name: "edge", DefaultId: "/edge/{k8s:ns}/{k8s:sa}"}
	w.feed(identity.Change{KubeCluster: "edge"})
	w.give(identity.DefaultKubeID, "k8s:cluster:edge")
	w.apply("new", calls("allow", "eve", "db"))
	for range 2 {
		w.holds("allow job db", "allow web *", "allow web /db")
		w.shows("all", "Allows Refused", "can give it to other workloads", "last applied version remains")
		w.rests()
		w.restart()
	}
	w.apply("db", calls("allow", "*", "db"))
	w.holds("allow job db", "allow web *", "allow web /db")
	w.apply("db", calls("allow", "bob", "db"))
	w.holds("allow web *", "allow web /db")
	w.give("/ns/shop/sa/db/vault", "unix:uid:71") // which no pod of shop can be
	w.holds("allow web /db")
}

func TestIntentionDeniesWhatItKeepsOpen(t *testing.T) {
	w := newRuleWorld(t)
	w.apply("a", calls("allow", "*", "db"))
	w.settle()
	w.give("/ns/shop/sa/db", "unix:uid:70")
	w.give("/ns/shop/sa/vm", "unix:uid:71")
	w.apply("d", calls("deny", "eve", "db"))
	w.apply("never-its-own", calls("deny", "eve", "vm"))
	w.holds("allow * db", "deny eve db")
	w.rests()
}

func TestIntentionRefusedDestinationHoldsAllows(t *testing.T) {
	w := newRuleWorld(t)
	take := w.give("/ns/shop/sa/vm", "unix:uid:70")
	w.apply("d", calls("deny", "eve", "*"))
	w.apply("a", calls("allow", "*", "db"))
	w.apply("bank/d", calls("deny", "eve", "*")) // holds nothing of shop's
	w.shows("a", "None Conflict", "on hold, because the deny Intention d")
	take()
	w.holds("allow * db", "deny eve *")
}

func TestIntentionDestinationChangesHands(t *testing.T) {
	w := newRuleWorld(t)
	take := w.give("/db", "k8s:ns:shop")
	w.apply("d", "action: deny, from: {trustDomain: example.org}, to: {spiffeID: ~/db}")
	w.settle()
	w.apply("d", calls("deny", "eve", "api")+ambiguous) // keeps the old rule
	take()
	w.holds("deny /* /db")
	take = w.give("/db", "k8s:sa:db") // perhaps in shop
	w.give("/db", "k8s:ns:bank")
	w.holds("deny /* /db")
	take()
	w.holds()
	w.rests()
}

// Members are restored into a new kube cluster, and the allow is applied before its exception.
func TestIntentionRestoreKeepsDenies(t *testing.T) {
	w := newRuleWorld(t)
	force := func() {
		w.settle()
		for _, o := range w.list() {
			o.Finalizers = nil
			w.update(&o)
			w.remove(o.Name)
		}
	}
	w.apply("a", calls("allow", "*", "db"))
	w.apply("d", calls("deny", "eve", "db"))
	force()
	w.restart()
	w.holds("deny eve db")
	w.rests()
	w.apply("a", calls("allow", "*", "db"))
	w.holds("allow * db", "deny eve db")
	w.apply("d", calls("deny", "eve", "db"))
	w.holds("allow * db", "deny eve db")
	force() // this time the controller sees it
	w.holds()
}

// A template with {k8s:ns} lies under a prefix of every namespace.
func TestIntentionEntriesAtScale(t *testing.T) {
	w := newRuleWorld(t)
	first := w.give("/apps/{k8s:ns}/a", "k8s:cluster:main")
	for _, name := range []string{"shop/a", "bank/foreign"} {
		w.apply(name, "action: allow, from: {serviceAccount: web}, to: {spiffeID: ~/apps/shop/*}")
	}
	w.settle()
	second := w.give("/apps/{k8s:ns}/b", "k8s:cluster:main")
	if w.give("/apps/{k8s:ns}/c", "k8s:cluster:main")(); len(w.queue) > 0 {
		t.Errorf("entries that change no verdict enqueue %v", w.queue)
	}
	first()
	w.holds("allow web /apps/shop/*")
	second()
	w.holds()
}

// BenchmarkOwnership has 10,000 templates under a prefix of each of 1,000 namespaces.
func BenchmarkOwnership(b *testing.B) {
	var entries []byte
	for i := range 10_000 {
		entries = fmt.Appendf(entries, "/apps/{ns}/web-%d k8s:cluster:main;", i)
	}
	n := namingOf("", "", string(entries))
	for name, to := range map[string]identity.Pattern{"exact": "web-7", "prefix": "*"} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				n.judge("shop", "spiffe://example.org/apps/shop/"+to)
			}
		})
	}
	book, v := &ruleBook{}, n.judge("shop", "spiffe://example.org/apps/shop/*")
	for i := range 1000 {
		to := fmt.Sprintf("spiffe://example.org/apps/n%d/*", i)
		book.targets.put(to, to, &target{namespace: fmt.Sprint("n", i), to: identity.Pattern(to), verdict: v})
	}
	b.Run("change", func(b *testing.B) {
		for b.Loop() {
			book.entryChanged(&identity.Entry{SPIFFEID: "spiffe://example.org/apps/{k8s:ns}/new"})
		}
	})
}
