package controller

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

const (
	inShop  = usualTemplate + ", namespaceSelector: {matchLabels: {team: red}}"
	allPods = "/ns/shop/sa/{k8s:sa} k8s:ns:shop"
	webPod  = "/ns/shop/sa/web k8s:ns:shop k8s:pod-uid:web-1"
	dbPod   = "/ns/shop/sa/db k8s:ns:shop k8s:pod-uid:db-1"
)

func (w *spireWorld) addStatic(path, parent, more string) *unstructured.Unstructured {
	return w.add(kindStatic, path, fmt.Sprintf(
		"spiffeID: 'spiffe://example.org/%s', parentID: 'spiffe://example.org/%s', %s", path, parent, more))
}

func (w *spireWorld) addAlias() {
	w.addStatic("nodes", "spire/server", "selectors: ['k8s_psat:cluster:Theirs']")
}

// addForeign creates an entry with the hint h and the path /other, as somebody else would. It returns its deletion.
func (w *spireWorld) addForeign(owner string, selectors ...string) (remove func()) {
	w.member.tell = func(c identity.Change) { w.r.applyChanges([]identity.Change{c}) }
	e, err := w.member.CreateEntry(w.t.Context(), &adminv1.Entry{
		SpiffeId: "spiffe://example.org/other", Selectors: selectors, Hint: "h", ManagedBy: owner,
	})
	if err != nil {
		w.t.Fatal(err)
	}
	return func() { w.member.DeleteEntry(w.t.Context(), &adminv1.NameRequest{Name: e.Id}) }
}

// noticesStatic makes the controller react to a change of a ClusterStaticEntry as its watch does.
func (w *spireWorld) noticesStatic() { w.onlyEnqueued, w.queue = true, []string{requestStatic} }

func wantEvents(t *testing.T, said string, want ...string) {
	t.Helper()
	for _, text := range want {
		if !strings.Contains(said, text) {
			t.Errorf("the events lack %q:\n%s", text, said)
		}
	}
}

// TestHintOfStaticEntry: a ClusterSPIFFEID yields to a ClusterStaticEntry for the pods that may match it, even to one
// that is refused here, and takes them back when that one goes.
func TestHintOfStaticEntry(t *testing.T) {
	const web = "hint: h, selectors: ['k8s:ns:shop', 'k8s:sa:web']"
	const static = "/static k8s:ns:shop k8s:sa:web"
	for name, c := range map[string]struct {
		parent, spec string
		want         []string
	}{
		"same hint":      {"nodes", web, []string{dbPod, static}},
		"unknown parent": {"nobody", web, []string{dbPod}},
		"unknown field":  {"nodes", web + ", later: true", []string{dbPod}},
		"no bundle":      {"nodes", web + ", federatesWith: [b.org]", []string{dbPod}},
		"image": {
			"nodes", "hint: h, selectors: ['k8s:pod-label:app:web', 'k8s:pod-image:a']", []string{dbPod},
		},
		"user on a node": {
			"nodes", "hint: h, selectors: ['unix:uid:7']",
			[]string{"/static agent:kind:kube agent:kube-cluster:main unix:uid:7"},
		},
		"other hint":      {"nodes", strings.Replace(web, "h,", "i,", 1), []string{allPods, static}},
		"other namespace": {"nodes", "hint: h, selectors: ['k8s:ns:a']", []string{allPods, "/static k8s:ns:a"}},
		"stored":          {"nodes", web + ", storeSVID: true", []string{allPods}},
		"other machine": {
			"db", "hint: h, selectors: ['unix:uid:7']", []string{allPods, "/static agent:label:role:db unix:uid:7"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newSPIREWorld(t)
			w.addAlias()
			w.add(kindSPIFFEID, "pods", inShop+", hint: h")
			w.has(allPods)
			for range 2 { // the event is repeated if the cause returns
				o := w.addStatic("static", c.parent, c.spec)
				w.noticesStatic()
				said := w.has(c.want...)
				if yields := strings.Contains(said, `ClusterStaticEntry static has the same hint "h"`); yields ==
					(c.want[0] == allPods) {
					t.Errorf("events: %s", said)
				}
				w.delete(o)
				w.noticesStatic()
				w.has(allPods)
			}
		})
	}
}

// TestHintAtStart: no pod has the withheld identity at any moment, whichever kind is read first.
func TestHintAtStart(t *testing.T) {
	w := newSPIREWorld(t)
	w.add(kindSPIFFEID, "pods", inShop+", hint: h")
	w.addStatic("static", "nobody", "hint: h, selectors: ['k8s:ns:shop']")
	w.onlyEnqueued, w.queue = true, []string{requestSPIFFEIDs, "shop", requestStatic}
	if w.has(); w.member.changes != 0 {
		t.Errorf("%d entries were written", w.member.changes)
	}
}

func TestVariableInStaticEntry(t *testing.T) {
	w := newSPIREWorld(t)
	w.addStatic("web", "${NODE}", "selectors: ['unix:uid:1']")
	if said := w.has(); !strings.Contains(said, "${NODE}\" has a variable") {
		t.Errorf("events: %s", said)
	}
}

func TestWrongParentIsRefusedAtStart(t *testing.T) {
	cfg := newSPIREWorld(t).ids.cfg
	cfg.SPIRE.Parents = []string{"spiffe://example.org/db=unix:uid:7"}
	_, err := newSPIREResources(cfg, nil, nil, nil, nil, 0, nil)
	if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), "spire.parents") {
		t.Errorf("the error is %v", err)
	}
}

// TestHintOfOtherEntry: both kinds yield to an entry that is not theirs, and return when it goes.
func TestHintOfOtherEntry(t *testing.T) {
	const static = "/static k8s:ns:spire k8s:sa:a"
	for name, c := range map[string]struct {
		owner     string
		selectors string
		want      []string
	}{
		"account":         {"", "k8s:sa:web", []string{dbPod, static}},
		"one pod":         {"", "k8s:ns:shop k8s:pod-uid:db-1", []string{webPod, static}},
		"labels":          {"workloadidentity/main/a", "k8s:ns-label:team:red k8s:pod-label:app:db", []string{webPod}},
		"absent label":    {"", "k8s:ns:shop k8s:pod-label-key:tier", []string{webPod, dbPod, static}},
		"container":       {"", "k8s:container-name:a k8s:ns:shop", []string{static}},
		"static's pods":   {"git", "k8s:ns:spire", []string{allPods}},
		"other cluster":   {"", "k8s:cluster:east", []string{allPods, static}},
		"other machine":   {"", "agent:label:role:db unix:uid:7", []string{allPods, static}},
		"one that yields": {"clusterspiffeid/east/a/spire", "k8s:ns:spire", []string{allPods, static}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newSPIREWorld(t)
			w.addAlias()
			w.add(kindSPIFFEID, "pods", inShop+", hint: h")
			w.addStatic("static", "nodes", "hint: h, selectors: ['k8s:ns:spire', 'k8s:sa:a']")
			w.has(allPods, static)
			w.onlyEnqueued = true
			remove := w.addForeign(c.owner, strings.Fields(c.selectors)...)
			said := w.has(append(c.want, "/other "+c.selectors)...)
			yields := c.want[len(c.want)-1] != static || len(c.want) < 3 && c.want[0] != allPods
			if strings.Contains(said, `has the same hint "h"`) != yields || yields && !strings.Contains(said, c.owner) {
				t.Errorf("events: %s", said)
			}
			remove()
			w.has(allPods, static)
		})
	}
}

// TestHintOfOtherController: of two clusters' ClusterStaticEntries, exactly the one with the newer entry yields.
func TestHintOfOtherController(t *testing.T) {
	const ours, theirs = "/pg agent:label:role:db unix:uid:7", "/other agent:label:role:db unix:gid:7"
	for age, want := range map[time.Duration][]string{time.Hour: {ours, theirs}, -time.Hour: {theirs}} {
		w := newSPIREWorld(t)
		w.addStatic("pg", "db", "hint: h, selectors: ['unix:uid:7']")
		w.has(ours)
		w.member.now = w.member.now.Add(age)
		w.addForeign("clusterstaticentry/east/a", "agent:label:role:db", "unix:gid:7")
		w.has(want...)
	}
}

// TestDuplicates: SPIRE uses the older of two resources with the same ID and selectors, even if we refuse that one.
func TestDuplicates(t *testing.T) {
	w := newSPIREWorld(t)
	older := w.add(kindSPIFFEID, "first", inShop+`, podSelector: {matchLabels: {app: web}}, `+
		`dnsNameTemplates: ["{{ .NodeMeta.Labels.zone }}"]`)
	w.add(kindSPIFFEID, "newer", inShop+", dnsNameTemplates: [more.example]")
	const pg = "spiffeID: 'spiffe://example.org/pg', parentID: 'spiffe://example.org/db', selectors: ['unix:uid:7']"
	stored := w.add(kindStatic, "stored", pg+", storeSVID: true")
	w.add(kindStatic, "served", pg)
	wantEvents(t, w.has(dbPod), "older resource first was rejected, but still claims the same SPIFFE ID",
		"older resource stored has the same spiffeID")
	w.delete(older)
	w.delete(stored)
	w.has(allPods, "/pg agent:label:role:db unix:uid:7")
}

func TestSameSecond(t *testing.T) {
	w := newSPIREWorld(t)
	for name, uid := range map[string]string{"a": "2", "b": "1"} {
		o := spireObject(t, kindSPIFFEID, uid, 0, inShop+", dnsNameTemplates: ["+name+"]")
		o.SetName(name)
		w.create(o)
	}
	if w.has(allPods); w.only().CommonName != "b" {
		t.Errorf("the entry is not from the resource with the lower UID: %v", w.only())
	}
}

// federate adds a federation, and reports that as the feed does.
func (w *spireWorld) federate(domain string, bundle bool) {
	w.fed.all[domain] = &adminv1.FederationRelationship{TrustDomain: domain}
	if bundle {
		w.fed.all[domain].TakenAt = api.TimeToWire(born())
	}
	w.r.applyChanges([]identity.Change{{Federation: domain}})
}

// TestUnknownTrustDomain follows a trust domain from before its federation until after it.
func TestUnknownTrustDomain(t *testing.T) {
	const pg, refusal = "/pg agent:label:role:db unix:uid:7", "for b.org (in federatesWith)"
	w := newSPIREWorld(t)
	w.add(kindSPIFFEID, "fallback", `spiffeIDTemplate: "spiffe://example.org/fallback", fallback: true, `+
		`namespaceSelector: {matchLabels: {team: red}}`)
	w.add(kindSPIFFEID, "pods", inShop+", federatesWith: [b.org]")
	w.addStatic("pg", "db", "selectors: ['unix:uid:7'], federatesWith: ['spiffe://b.org', example.org]")
	w.addStatic("nodes", "spire/server", "selectors: ['k8s_psat:cluster:Theirs'], federatesWith: [c.org]")
	w.addStatic("below", "nodes", "selectors: ['k8s:ns:shop']")
	said := w.has()
	wantEvents(t, said, "a parent ClusterStaticEntry")
	if strings.Count(said, refusal) != 2 {
		t.Errorf("events: %s", said)
	}

	w.onlyEnqueued = true
	w.federate("b.org", false)
	w.has()
	w.federate("b.org", true)
	if said := w.has(allPods, pg); strings.Count(said, "Normal Followed") != 2 {
		t.Errorf("events: %s", said)
	}
	w.federate("b.org", true) // a refresh
	if w.r.Reconcile(t.Context(), requestFor(w.queue[0])); len(w.queue) != 1 {
		t.Errorf("a refresh enqueues %q", w.queue)
	}

	// Those who have an identity keep it, also over a restart, and a new pod gets none.
	delete(w.fed.all, "b.org")
	w.r.applyChanges([]identity.Change{{Federation: "b.org"}})
	wantEvents(t, w.has(webPod, dbPod, pg), refusal)
	w.create(spirePod("shop", "new-1", "new", nil))
	w.delete(spirePod("shop", "db-1", "", nil))
	w.restart()
	w.onlyEnqueued = false
	w.has(webPod, pg)
	w.onlyEnqueued = true
	w.federate("b.org", true)
	w.has(allPods, pg)
}

// TestParentWithoutBundle: the entries below it stay, at any depth, and no new one is made.
func TestParentWithoutBundle(t *testing.T) {
	const child, grandchild = "/child k8s:ns:a", "/grandchild k8s:ns:b"
	w := newSPIREWorld(t)
	w.federate("b.org", true)
	w.addStatic("nodes", "spire/server", "selectors: ['k8s_psat:cluster:Theirs'], federatesWith: [b.org]")
	w.addStatic("child", "nodes", "selectors: ['k8s:ns:a']")
	w.addStatic("grandchild", "child", "selectors: ['k8s:ns:b']")
	w.has(child, grandchild)
	delete(w.fed.all, "b.org")
	w.addStatic("new", "nodes", "selectors: ['k8s:ns:c']")
	wantEvents(t, w.has(child, grandchild), "a parent ClusterStaticEntry")
	w.federate("b.org", true)
	w.has(child, grandchild, "/new k8s:ns:c")
}

// failingCreates is a member that creates no entries.
type failingCreates struct{ adminv1.AdminClient }

func (failingCreates) CreateEntry(context.Context, *adminv1.Entry, ...grpc.CallOption) (*adminv1.Entry, error) {
	return nil, status.Error(codes.Internal, "it failed")
}

// TestFailedReplacement: an entry stays until its replacements exist, but not for ever.
func TestFailedReplacement(t *testing.T) {
	for _, lasting := range []bool{false, true} {
		w := newSPIREWorld(t)
		w.federate("b.org", true)
		w.add(kindSPIFFEID, "pods", inShop+", federatesWith: [b.org]")
		w.has(allPods)
		delete(w.fed.all, "b.org")
		w.ids.cfg.Admin = failingCreates{w.member}
		pass := func(entries int) {
			t.Helper()
			w.r.Reconcile(t.Context(), requestFor(requestSPIFFEIDs))
			_, err := w.r.Reconcile(t.Context(), requestFor("shop"))
			if err == nil || len(w.member.entries) != entries {
				t.Fatalf("%d entries, want %d; error: %v", len(w.member.entries), entries, err)
			}
		}
		if pass(1); lasting {
			for owner, since := range w.r.stuckSince {
				w.r.stuckSince[owner] = since.Add(-awaitReplacement)
			}
			pass(0)
			continue
		}
		w.ids.cfg.Admin = w.member
		w.has(webPod, dbPod)
	}
}

// TestEditWithUnknownTrustDomain: no other part of such an edit gives anything.
func TestEditWithUnknownTrustDomain(t *testing.T) {
	w := newSPIREWorld(t)
	pods := w.add(kindSPIFFEID, "pods", inShop+", podSelector: {matchLabels: {app: web}}")
	static := w.addStatic("pg", "db", "selectors: ['unix:uid:7']")
	edit := func(o *unstructured.Unstructured, field string, value any) {
		o.Object["spec"].(map[string]any)[field] = value
		w.update(o)
	}
	const pg = "/pg agent:label:role:db unix:uid:7"
	w.has(allPods+" k8s:pod-label:app:web", pg)
	for o, field := range map[*unstructured.Unstructured]string{pods: "dnsNameTemplates", static: "dnsNames"} {
		edit(o, "federatesWith", []any{"b.org"})
		edit(o, field, []any{"more.example"})
	}
	edit(pods, "podSelector", map[string]any{})
	w.has(webPod, pg)
	for _, e := range w.member.entries {
		if len(e.DnsNames)+len(e.FederatesWith) > 0 {
			t.Errorf("an entry is %v", e)
		}
	}
	edit(pods, "spiffeIDTemplate", "spiffe://example.org/new")
	edit(static, "selectors", []any{"unix:uid:8"})
	w.has()
}

// TestStaticEntriesAreTranslatedOnce counts allocations: a missing bundle adds the second translation to a pass.
func TestStaticEntriesAreTranslatedOnce(t *testing.T) {
	w := newSPIREWorld(t)
	var all []*unstructured.Unstructured
	for i := range 40 {
		all = append(all, w.addStatic(fmt.Sprint("s", i), "db", "selectors: ['unix:uid:1']"))
	}
	read, err := w.r.readStaticEntries(t.Context(), all)
	if err != nil {
		t.Fatal(err)
	}
	translation := testing.AllocsPerRun(3, func() {
		_, _ = w.r.translate(read, func(*staticEntry) bool { return false })
	})
	pass := func() {
		if err := w.r.putStaticEntries(t.Context(), all); err != nil {
			t.Fatal(err)
		}
	}
	usual := testing.AllocsPerRun(3, pass)
	all = append(all, w.addStatic("lacking", "db", "selectors: ['unix:uid:1'], federatesWith: [b.org]"))
	if lacking := testing.AllocsPerRun(3, pass); lacking-usual < translation/2 {
		t.Errorf("a pass has %v allocations, and %v while a bundle is missing; one translation has %v",
			usual, lacking, translation)
	}
}
