package controller

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/yaml"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

const usualTemplate = `spiffeIDTemplate: "spiffe://{{ .TrustDomain }}/ns/{{ .PodMeta.Namespace }}` +
	`/sa/{{ .PodSpec.ServiceAccountName }}"`

// spireObject is a resource that was created so many seconds after born. spec is YAML without the outer braces.
func spireObject(t testing.TB, kind spireKind, name string, age int, spec string) *unstructured.Unstructured {
	t.Helper()
	o := &unstructured.Unstructured{}
	if err := yaml.Unmarshal([]byte("spec: {"+spec+"}"), &o.Object); err != nil {
		t.Fatal(err)
	}
	o.SetGroupVersionKind(kind.gvk(""))
	o.SetName(name)
	o.SetUID(types.UID(name))
	o.SetCreationTimestamp(metav1.NewTime(born().Add(time.Duration(age) * time.Second)))
	return o
}

func spirePod(namespace, name, account string, labels map[string]string) *corev1.Pod {
	return &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: name, UID: types.UID(name), Labels: labels},
		Spec:       corev1.PodSpec{ServiceAccountName: account, NodeName: "node-1"},
	}
}

// spireWorld has the namespaces shop, kube-system and spire, and the pods web-1 and db-1 in shop.
type spireWorld struct {
	*kubeWorld
	r       *spireResources
	queue   []string
	created int
	// onlyEnqueued makes settle do no more than the controller has enqueued, which shows that a change is noticed.
	onlyEnqueued bool
}

func newSPIREWorld(t *testing.T) *spireWorld {
	w := &spireWorld{kubeWorld: newKubeWorld(t)}
	for _, name := range []string{"web", "db"} {
		w.delete(spirePod("shop", name+"-1", "", nil))
		w.create(spirePod("shop", name+"-1", name, map[string]string{"app": name}))
	}
	for _, name := range []string{"kube-system", "spire"} {
		w.create(&corev1.Namespace{
			ObjectMeta: metav1.ObjectMeta{Name: name, Labels: map[string]string{nameLabel: name}},
		})
	}
	w.ids.cfg.SPIRE = &SPIREConfig{
		ClusterName: "Theirs", ClusterDomain: "cluster.local", IgnoreNamespaces: []string{"kube-.*"},
		Parents: []string{"spiffe://example.org/db=agent:label:role:db"},
	}
	w.restart()
	return w
}

func (w *spireWorld) restart() {
	var err error
	w.r, err = newSPIREResources(w.ids.cfg, w.c, w.c, func(context.Context, client.Object) error { return nil },
		w.events, 0, func(name string) { w.queue = append(w.queue, name) })
	if err != nil {
		w.t.Fatal(err)
	}
}

func (w *spireWorld) add(kind spireKind, name, spec string) *unstructured.Unstructured {
	w.created++
	o := spireObject(w.t, kind, name, w.created, spec)
	if err := w.c.Create(w.t.Context(), o); err != nil { // with its own age
		w.t.Fatal(err)
	}
	return o
}

// settle works off the queue, and returns the events.
func (w *spireWorld) settle() string {
	w.t.Helper()
	if !w.onlyEnqueued {
		w.queue = []string{requestSPIFFEIDs, requestStatic, requestFederations}
	}
	for len(w.queue) > 0 {
		name := w.queue[0]
		w.queue = w.queue[1:]
		if _, err := w.r.Reconcile(w.t.Context(), requestFor(name)); err != nil {
			w.t.Fatalf("%s: %v", name, err)
		}
	}
	return strings.Join(w.said(), "\n")
}

// has settles, and compares the entries. Each is a path and its selectors, without this cluster's.
func (w *spireWorld) has(want ...string) (events string) {
	w.t.Helper()
	events = w.settle()
	var got []string
	for _, e := range w.member.entries {
		selectors := strings.Replace(strings.Join(e.Selectors, " "), "k8s:cluster:main ", "", 1)
		got = append(got, strings.TrimPrefix(e.SpiffeId, "spiffe://example.org")+" "+selectors)
	}
	slices.Sort(got)
	if slices.Sort(want); !slices.Equal(got, want) {
		w.t.Errorf("the entries are\n%q, want\n%q; events:\n%s", got, want, events)
	}
	before := w.member.changes
	if again := w.settle(); again != "" || w.member.changes != before {
		w.t.Errorf("a second pass makes %d changes, and says %q", w.member.changes-before, again)
	}
	return events
}

func (w *spireWorld) only() *adminv1.Entry { return slices.Collect(maps.Values(w.member.entries))[0] }

func TestSPIREFallback(t *testing.T) {
	w := newSPIREWorld(t)
	const usual = "/ns/shop/sa/{k8s:sa} k8s:ns:shop"
	fallback := w.add(kindSPIFFEID, "default", usualTemplate+`, fallback: true, hint: default, namespaceSelector: `+
		`{matchExpressions: [{key: kubernetes.io/metadata.name, operator: NotIn, values: [spire]}]}`)
	w.add(kindSPIFFEID, "theirs", `className: other, spiffeIDTemplate: "spiffe://example.org/other"`)
	if said := w.has(usual); !strings.Contains(said, "Normal Followed") || !strings.Contains(said, "OtherClass") {
		t.Errorf("events: %s", said)
	}

	// No pod is without an entry at any moment of the change.
	w.member.tell = func(identity.Change) {
		if len(w.member.entries) == 0 {
			t.Error("there is no entry")
		}
	}
	db := w.add(kindSPIFFEID, "db", `spiffeIDTemplate: "spiffe://example.org/db", `+
		`podSelector: {matchLabels: {app: db}}, namespaceSelector: {matchLabels: {team: red}}`)
	w.has("/db k8s:ns:shop k8s:pod-label:app:db", "/ns/shop/sa/web k8s:ns:shop k8s:pod-uid:web-1")
	w.delete(db)
	w.has(usual)

	w.member.tell = nil
	mine := &adminv1.Entry{Id: "mine", SpiffeId: "spiffe://example.org/mine", Selectors: []string{"k8s:ns:a"}}
	w.member.entries[mine.Id] = mine
	w.delete(fallback)
	w.restart() // it was deleted while no controller ran
	w.has("/mine k8s:ns:a")
}

func TestSPIFFEIDFields(t *testing.T) {
	const fixed = `spiffeIDTemplate: "spiffe://example.org/web", `
	const web, webPod = "/web k8s:ns:shop", "/web k8s:ns:shop k8s:pod-uid:web-1"
	template := func(path string) string { return `spiffeIDTemplate: 'spiffe://example.org` + path + `'` }
	for name, c := range map[string]struct{ spec, entry, says string }{
		"absent label": {
			fixed + `podSelector: {matchExpressions: [{key: app, operator: NotIn, values: [db]}]}`, webPod, "Followed",
		},
		"label in a template": {
			template(`/{{ if eq .PodMeta.Labels.app "web" }}{{ index .PodMeta.Labels "app" }}{{ end }}`), webPod,
			"pod shop/db-1 gets no identity",
		},
		"cluster name": {template("/{{.ClusterName}}/{{.PodMeta.Name}}"), "/Theirs/{k8s:pod-name} k8s:ns:shop", ""},
		"selectors": {
			fixed + `workloadSelectorTemplates: ["k8s:ns:{{ .PodMeta.Namespace }}", "k8s:sa:web"]`,
			web + " k8s:sa:web", "",
		},
		"selector of another namespace": {fixed + `workloadSelectorTemplates: ["k8s:ns:other"]`, "", ""},
		"container": {
			fixed + `workloadSelectorTemplates: ["k8s:container-name:a"]`, "/web k8s:container-name:a k8s:ns:shop",
			"workload.pod_containers",
		},
		"process":          {fixed + `workloadSelectorTemplates: ["unix:uid:7"]`, web + " unix:uid:7", "never matches"},
		"unknown selector": {fixed + `workloadSelectorTemplates: ["k8s:pod-image:a"]`, "", "not supported"},
		"admin":            {fixed + `admin: true, downstream: true`, web, "--admin-role"},
		"long lifetime":    {fixed + `ttl: 48h`, web, "shortened to 24h"},
		"unknown field":    {fixed + `nodeSelector: {a: b}`, "", `unknown field "nodeSelector"`},
		"node labels":      {template("/{{ .NodeMeta.Labels.zone }}"), "", "field .NodeMeta.Labels.zone"},
		"loop":             {template("/{{ range 1000000000 }}a{{ end }}"), "", "is not supported"},
		"printf":           {template(`/{{ printf "%999999d" 1 }}`), "", "function printf"},
		"placeholder":      {template("/{k8s:sa}"), "", "single brace"},
		"quoted one":       {template(`/{{ "{k8s:sa}" }}`), "", "is not a SPIFFE ID"},
		"one in a name":    {fixed + `dnsNameTemplates: ['{{ "{k8s:sa}" }}']`, "", "DNS name"},
		"reserved hyphens": {fixed + `dnsNameTemplates: [a.db--1]`, "", "third and fourth"},
		"SPIRE's own ID":   {template("/spire/agent/{{ .PodMeta.Name }}"), "", "below /spire"},
		"our own ID":       {template("/countersign/member/a"), "", "reserved for Countersign"},
		"another domain":   {`spiffeIDTemplate: "spiffe://other.org/a"`, "", "not a SPIFFE ID of trust domain"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newSPIREWorld(t)
			w.add(kindSPIFFEID, "one", c.spec+", namespaceSelector: {matchLabels: {team: red}}")
			var want []string
			if c.entry != "" {
				want = []string{c.entry}
			}
			if said := w.has(want...); !strings.Contains(said, c.says) {
				t.Errorf("the events lack %q:\n%s", c.says, said)
			}
			for _, e := range w.member.entries {
				if e.Admin || e.AdminRole != "" || e.Downstream || e.X509Ttl.AsDuration() > identity.MaxX509TTL {
					t.Errorf("it gives too much: %v", e)
				}
			}
		})
	}
}

// TestRefusedKeepsFallbackAway: in SPIRE, the pods of a resource that we refuse do not have the fallback's ID.
func TestRefusedKeepsFallbackAway(t *testing.T) {
	w := newSPIREWorld(t)
	w.add(kindSPIFFEID, "default", usualTemplate+", fallback: true")
	w.add(kindSPIFFEID, "db", usualTemplate+", jwtTtl: soon, podSelector: {matchLabels: {app: db}}")
	w.has("/ns/shop/sa/web k8s:ns:shop k8s:pod-uid:web-1")
}

func TestSPIREServiceNames(t *testing.T) {
	w := newSPIREWorld(t)
	for i, service := range []string{"front", "db--1", "a_b"} { // only the first gives valid names
		w.create(&discoveryv1.EndpointSlice{
			ObjectMeta: metav1.ObjectMeta{
				Namespace: "shop", Name: fmt.Sprint("slice-", i),
				Labels: map[string]string{discoveryv1.LabelServiceName: service},
			},
			Endpoints: []discoveryv1.Endpoint{{TargetRef: &corev1.ObjectReference{UID: "web-1"}}},
		})
	}
	w.federate("b.org", true)
	o := w.add(kindSPIFFEID, "web", usualTemplate+`, autoPopulateDNSNames: true, `+
		`federatesWith: ["spiffe://b.org", example.org], `+
		`dnsNameTemplates: ["www.{{ .TrustDomain }}"], podSelector: {matchLabels: {app: web}}`)
	w.has("/ns/shop/sa/web k8s:ns:shop k8s:pod-uid:web-1")
	const want = "www.example.org [www.example.org front front.shop front.shop.svc front.shop.svc.cluster.local] " +
		"[b.org]"
	if e := w.only(); fmt.Sprint(e.CommonName, " ", e.DnsNames, e.FederatesWith) != want {
		t.Errorf("the entry is %v", e)
	}
	o.Object["spec"].(map[string]any)["podSelector"] = map[string]any{"matchLabels": map[string]any{"app": "db"}}
	w.update(o)
	w.has("/ns/shop/sa/db k8s:ns:shop k8s:pod-uid:db-1")
	if e := w.only(); len(e.DnsNames) != 1 {
		t.Errorf("a pod behind no Service has %q", e.DnsNames)
	}
}

func TestStaticEntries(t *testing.T) {
	w := newSPIREWorld(t)
	add := func(path, parent, more string) *unstructured.Unstructured {
		return w.add(kindStatic, strings.ReplaceAll(path, "/", "-"), fmt.Sprintf(
			"spiffeID: 'spiffe://example.org/%s', parentID: 'spiffe://example.org/%s', %s", path, parent, more))
	}
	alias := add("nodes", "spire/server", "selectors: ['k8s_psat:cluster:Theirs']")
	add("web", "nodes", "selectors: ['k8s:ns:shop'], admin: true")
	add("pg", "db", "selectors: ['unix:uid:70'], hint: h")
	add("orphan", "nobody", "selectors: ['k8s:ns:shop']")
	add("stored", "nodes", "selectors: ['k8s:ns:shop'], storeSVID: true")
	add("spire/agent/x", "nodes", "selectors: ['k8s:ns:shop']")
	add("some", "spire/server", "selectors: ['k8s_psat:cluster:Theirs', 'k8s_psat:agent_sa:a']")
	add("below", "some", "selectors: ['k8s:ns:shop']")
	add("newer", "db", "selectors: ['unix:gid:70'], hint: h")
	const pg = "/pg agent:label:role:db unix:uid:70"
	said := w.has("/web k8s:ns:shop", pg)
	for _, want := range []string{
		"node alias", "--admin-role", "spire.parents", "store_svid", "below /spire", "spire.ignoreAgentAccount",
		"change one of the hints",
	} {
		if !strings.Contains(said, want) {
			t.Errorf("the events lack %q:\n%s", want, said)
		}
	}
	for _, e := range w.member.entries {
		if e.Admin || e.AdminRole != "" || !strings.HasPrefix(e.ManagedBy, "clusterstaticentry/main/") {
			t.Errorf("an entry is %v", e)
		}
	}
	w.delete(alias)
	w.has(pg)
}

func TestStaticEntriesWithBarePaths(t *testing.T) {
	w := newSPIREWorld(t)
	add := func(name, id, parent, selector string) {
		w.add(kindStatic, name, fmt.Sprintf("spiffeID: '%s', parentID: '%s', selectors: ['%s']", id, parent, selector))
	}
	add("a-nodes", "/nodes", "/spire/server", "k8s_psat:cluster:Theirs")
	add("b-web", "spiffe://example.org/web", "spiffe://example.org/nodes", "k8s:ns:shop")
	add("c-twin", "/web", "/nodes", "k8s:ns:shop")
	add("d-pg", "/pg", "/db", "unix:uid:70")
	add("e-relative", "batch", "/db", "unix:uid:71")
	add("f-dots", "/a/../b", "/db", "unix:uid:72")
	add("g-host", "//other.org/b", "/db", "unix:uid:73")

	said := w.has("/web k8s:ns:shop", "/pg agent:label:role:db unix:uid:70")
	for _, want := range []string{"the older resource b-web", `"batch" is not a SPIFFE ID`} {
		if !strings.Contains(said, want) {
			t.Errorf("the events lack %q:\n%s", want, said)
		}
	}
}

func TestSPIREFederations(t *testing.T) {
	w := newSPIREWorld(t)
	spec := func(domain string) string {
		return "trustDomain: " + domain + ", bundleEndpointURL: 'https://b/', trustDomainBundle: bundle one, " +
			"bundleEndpointProfile: {type: https_spiffe, endpointSPIFFEID: 'spiffe://" + domain + "/e'}"
	}
	check := func(when, domains string, pinned int) string {
		t.Helper()
		said := w.settle()
		if got := strings.Join(slices.Sorted(maps.Keys(w.fed.all)), " "); got != domains || w.fed.pinned != pinned {
			t.Errorf("%s: it federates with %q, and has pinned %d bundles: %s", when, got, w.fed.pinned, said)
		}
		return said
	}
	w.fed.all["mine.org"] = &adminv1.FederationRelationship{TrustDomain: "mine.org"}
	o := w.add(kindFederation, "b", spec("b.org"))
	w.add(kindFederation, "mine", spec("mine.org"))
	if said := check("at first", "b.org mine.org", 1); !strings.Contains(said, "created by an admin") {
		t.Errorf("events: %s", said)
	}
	w.restart()
	check("after a restart", "b.org mine.org", 1)
	o.Object["spec"].(map[string]any)["trustDomainBundle"] = "bundle two"
	w.update(o)
	check("with another bundle", "b.org mine.org", 2)
	o.Object["spec"].(map[string]any)["trustDomain"] = "c.org"
	w.update(o)
	check("with another trust domain", "c.org mine.org", 3)
	w.delete(o)
	check("without the resource", "mine.org", 3)
}

// TestSPIREOutage: a failure is reported and retried, and refuses no resource.
func TestSPIREOutage(t *testing.T) {
	w := newSPIREWorld(t)
	var reported error
	w.ids.cfg.Report = func(_ string, err error) { reported = err }
	w.add(kindSPIFFEID, "one", usualTemplate+", namespaceSelector: {matchLabels: {team: red}}")
	for _, name := range []string{requestStatic, requestSPIFFEIDs} {
		if _, err := w.r.Reconcile(t.Context(), requestFor(name)); err != nil {
			t.Fatal(err)
		}
	}
	w.member.denied = identity.ErrUnavailable
	if _, err := w.r.Reconcile(t.Context(), requestFor("shop")); err == nil || reported == nil {
		t.Errorf("%v; reported: %v", err, reported)
	}
	w.member.denied = nil
	if said := w.has("/ns/shop/sa/{k8s:sa} k8s:ns:shop"); reported != nil || strings.Contains(said, "Warning") {
		t.Errorf("afterwards: %v, %s", reported, said)
	}
}

func TestOnlyRelevantUpdatesCount(t *testing.T) {
	version := func(n string, change func(*corev1.Pod)) any {
		pod := spirePod("shop", "web-1", "web", map[string]string{"app": "web"})
		pod.ResourceVersion = n
		change(pod)
		out, _ := neededPart(pod)
		return out
	}
	old := version("1", func(*corev1.Pod) {})
	if differs(old, version("2", func(p *corev1.Pod) { p.Status.PodIP = "10.0.0.1" })) ||
		!differs(old, version("2", func(p *corev1.Pod) { p.Labels["app"] = "db" })) {
		t.Error("a status counts, or a label does not")
	}
}

func FuzzSPIRETemplate(f *testing.F) {
	f.Add(`spiffe://{{ .TrustDomain }}/{{ .PodMeta.Name }}`)
	f.Add(`{{ if index .PodMeta.Labels "a" }}{{ .PodMeta.Labels.a }}{{ else }}b{{ end }}`)
	f.Add(`{{ .PodMeta.Name.x }}{{ define "a" }}{{ end }}`)
	data := templateData{TrustDomain: "example.org"}
	f.Fuzz(func(t *testing.T, text string) {
		parsed, err := parseSPIRETemplate(text)
		if err != nil {
			return
		}
		exact, err := parsed.render(data.forPod(spirePod("shop", "web-1", "web", nil)))
		if parsed.perPod || err != nil {
			return
		}
		shared, _ := parsed.render(data.forNamespace("shop"))
		fill := strings.NewReplacer(saPart, "web", "{k8s:pod-name}", "web-1", "{k8s:pod-uid}", "web-1")
		if fill.Replace(shared) != exact {
			t.Errorf("for the namespace it gives %q, and for the pod %q", shared, exact)
		}
	})
}
