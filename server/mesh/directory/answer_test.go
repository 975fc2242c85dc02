package directory

import (
	"fmt"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
)

func TestAnswers(t *testing.T) {
	type objects = []metav1.Object
	type answers = map[string]string
	const (
		atPod     = "dialled/10.1.0.1:8080"
		atService = "dialled/10.96.0.1:80"
		atGateway = "export/80.web.shop." + mesh.ServerName
		notAll    = "REFUSED not every endpoint"
	)
	web, service, manual := podOf("web-0", "10.1.0.1 fd00:1::1"), serviceOf("web", "10.96.0.1 fd00:96::1"),
		serviceOf("web", "10.96.0.1", byHand)
	old, export := podOf("web-1", "10.1.0.2", plain), exportOf("web")
	for name, c := range map[string]struct {
		objects objects
		want    answers
	}{
		"dual stack": {objects{web, service}, answers{
			atPod: "MESH web.", "dialled/[fd00:1::1]:1": "MESH web.", atService: "MESH web.",
			"dialled/[fd00:96::1]:80": "MESH web.", "source/fd00:1::1": "shop/web-0 true.", "source/10.1.0.9": "false.",
			"namespace/shop": "false 10.1.0.0/16 10.96.0.0/16 fd00:1::/48 fd00:96::/48.", "namespace/bank": "unknown",
		}},
		"ports that no proxy has": {objects{web, service}, answers{
			"dialled/10.1.0.1:9090": "OUTSIDE web.shop.", "dialled/10.1.0.1:4812": "OUTSIDE web.shop.",
			"dialled/10.96.0.1:90": "OUTSIDE web.shop.",
			"dialled/10.96.0.1:53": "REFUSED Service web.shop has no TCP port",
		}},
		"an external IP": {objects{web, service}, answers{"dialled/192.0.2.1:80": "OUTSIDE."}},
		"a pod's address comes first": {objects{web,
			importOf(func(s *corev1.Service) { s.Spec.ClusterIP = "10.1.0.1" })},
			answers{"dialled/10.1.0.1:80": "MESH web."}},
		"annotations count for nothing": {objects{podOf("web-0", "10.1.0.1", func(p *corev1.Pod) {
			p.Annotations = map[string]string{mesh.AnnotationInject: "false", mesh.AnnotationSkipInbound: "8080"}
		})}, answers{atPod: "MESH web."}},
		"wrong settings": {objects{podOf("web-0", "10.1.0.1", func(p *corev1.Pod) {
			p.Spec.InitContainers[0].Args = []string{mesh.PodFlag + "{"}
		})}, answers{atPod: "OUTSIDE."}},
		"no identity": {objects{podOf("nobody-0", "10.1.0.1", label("app", "web")), service},
			answers{atPod: "REFUSED pod shop/nobody-0 has a proxy but no identity", atService: "REFUSED the pods of"}},
		"unknown facts": {objects{podOf("unknown-0", "10.1.0.1", label("app", "web")), service},
			answers{atPod: "unknown", atService: "unknown"}},
		"the newer claim": {objects{podOf("db-0", "10.1.0.1", newer), web}, answers{atPod: "MESH db."}},
		"a claim that terminates": {objects{podOf("db-0", "10.1.0.1", newer, terminating), web},
			answers{atPod: "MESH web."}},
		"hostNetwork": {objects{podOf("web-0", "10.1.0.1", onHost), manual, sliceOf("web", "10.1.0.1=web-0")},
			answers{atPod: "OUTSIDE.", "source/10.1.0.1": "false.", atService: "OUTSIDE web.shop."}},

		"a Service without pods": {objects{service, sliceOf("web")},
			answers{atService: "REFUSED Service web.shop has no pods"}},
		"no proxies": {objects{old, service}, answers{atService: "OUTSIDE web.shop."}},
		"both kinds": {objects{web, old, service}, answers{atService: "MIXED web 10.1.0.1:8080 web.shop."}},
		"a plain pod that is not ready": {
			objects{web, podOf("web-1", "10.1.0.2", plain, notReady), service, sliceOf("web", "10.1.0.1", "!10.1.0.2")},
			answers{atService: "MESH web."},
		},
		"a plain pod that has not started": {objects{web, podOf("web-1", "", plain, pending), service},
			answers{atService: "MESH web."}},
		"a foreign address that is not ready": {objects{web, manual, sliceOf("web", "10.1.0.1", "!192.0.2.7")},
			answers{atService: "MESH web."}},
		"only plain pods, none ready": {objects{podOf("web-1", "10.1.0.2", plain, notReady), service},
			answers{atService: "OUTSIDE web.shop."}},
		"a plain pod is ready before its slice says so": {objects{web, old, service, sliceOf("web", "!10.1.0.2")},
			answers{atService: "MIXED"}},
		"a plain pod is published though not ready": {
			objects{web, podOf("web-1", "10.1.0.2", plain, notReady), service, sliceOf("web", "10.1.0.2")},
			answers{atService: "MIXED"},
		},
		"a plain pod terminates and still serves": {
			objects{web, podOf("web-1", "10.1.0.2", plain, notReady), service, sliceOf("web", "!~10.1.0.2")},
			answers{atService: "MIXED"},
		},
		"both kinds, strict": {objects{web, old, service, namespaceOf("shop", mesh.Strict)},
			answers{atService: "MESH web 10.1.0.1:8080."}},
		"a mistyped label": {objects{web, old, service, namespaceOf("shop", "stirct")},
			answers{atService: "MESH web 10.1.0.1:8080.", "namespace/shop": "true"}},
		"a pod without a node": {objects{web, podOf("web-1", "", plain, func(p *corev1.Pod) { p.Spec.NodeName = "" }),
			service},
			answers{atService: "MESH web."}},
		"a pod without the named port": {objects{web, service, podOf("web-1", "10.1.0.2", plain, func(p *corev1.Pod) {
			p.Spec.Containers = nil
		})}, answers{atService: "MESH web."}},
		"endpoints that are not ready": {objects{podOf("db-0", "10.1.0.2", terminating), web, service,
			sliceOf("web", "!10.1.0.2")},
			answers{atService: "MESH db web."}},
		"a slice ahead of the pods": {objects{web, service, sliceOf("web", "10.1.0.7=web-7")},
			answers{atService: "MESH web."}},
		"only such a slice": {objects{service, sliceOf("web", "10.1.0.7=web-7")},
			answers{atService: "REFUSED the addresses in the EndpointSlices"}},
		"a slice behind a new owner": {objects{web, service, podOf("db-0", "10.1.0.7", plain),
			sliceOf("web", "10.1.0.7=web-7")},
			answers{atService: "MESH web."}},
		"a slice behind a new owner with a proxy": {
			objects{web, service, export, podOf("db-0", "10.1.0.7", foreign), sliceOf("web", "10.1.0.7=web-7")},
			answers{atService: "MESH web.", atGateway: "PAUSED not every endpoint"},
		},
		"only a new owner": {objects{service, podOf("db-0", "10.1.0.7"), sliceOf("web", "10.1.0.7=web-7")},
			answers{atService: "REFUSED the addresses in the EndpointSlices"}},
		"a reference to the owner": {objects{web, manual, sliceOf("web", "10.1.0.1=web-0")},
			answers{atService: "MESH web."}},
		"a reference gives no ID": {objects{web, manual, sliceOf("web", "192.0.2.7=web-0")},
			answers{atService: "REFUSED"}},
		"a slice of foreign addresses": {
			objects{
				podOf("db-0", "10.1.0.1", foreign), podOf("db-1", "10.1.0.2", foreign, plain),
				podOf("db-2", "10.1.0.3", plain),
				manual, sliceOf("web", "10.1.0.1", "10.1.0.2", "10.1.0.3", "192.0.2.7"),
			},
			answers{
				atPod: "MESH db.", "dialled/10.1.0.2:8080": "OUTSIDE.", "dialled/192.0.2.7:8080": "OUTSIDE.",
				"dialled/10.1.0.3:8080": "OUTSIDE web.shop.",
			},
		},

		"a Deployment": {objects{podOf("x", "10.1.0.1", ownedBy("ReplicaSet", "web-5d9"),
			label("pod-template-hash", "5d9"))},
			answers{"source/10.1.0.1": "shop/web true."}},
		"other owners": {
			objects{
				podOf("a", "10.1.0.1", ownedBy("Job", "sweep-29412345")),
				podOf("b", "10.1.0.2", ownedBy("Job", "once-2")),
				podOf("c", "10.1.0.3", ownedBy("StatefulSet", "db"), plain),
				podOf("d", "10.1.0.4", ownedBy("Job", "\x1b[2J")),
				podOf("e", "10.1.0.5", plain, label("app.kubernetes.io/name", "countersign-gateway")),
			},
			answers{
				"source/10.1.0.1": "shop/sweep true.", "source/10.1.0.2": "shop/once-2 true.",
				"source/10.1.0.3": "shop/db false.",
				"source/10.1.0.4": "shop/d true.", "source/10.1.0.5": "shop/e true.",
			},
		},

		"an import": {objects{importOf()}, answers{
			atService: "MESH spiffe://far.org/db gw.far.org:443 [2001:db8::1]:443 80.db.data." + mesh.ServerName + ".",
		}},
		"an import passed on": {objects{importOf(), export},
			answers{atGateway: "PAUSED Service web.shop has no pods"}},
		"not exported": {objects{web, service},
			answers{atGateway: "REFUSED port 80 of Service web.shop is not exported"}},
		"exported": {objects{web, service, export}, answers{
			atGateway: "MESH web 10.96.0.1:80 [fd00:96::1]:80.", "export/90.web.shop." + mesh.ServerName: notAll,
		}},
		"another port is exported": {objects{web, service, exportOf("web", annotate(mesh.AnnotationExportPorts, "90"))},
			answers{atGateway: "REFUSED port 80"}},
		"wrong export ports": {objects{web, service, exportOf("web", annotate(mesh.AnnotationExportPorts, "80,x"))},
			answers{atGateway: "REFUSED port 80"}},
		"empty export ports": {objects{web, service, exportOf("web", annotate(mesh.AnnotationExportPorts, ""))},
			answers{atGateway: "REFUSED port 80"}},
		"an export by another namespace": {objects{web, service,
			exportOf("web", func(s *corev1.Service) { s.Namespace = "bank" })},
			answers{atGateway: "REFUSED port 80"}},
		"an export of both kinds": {objects{web, old, service, export, namespaceOf("shop", mesh.Strict)},
			answers{atGateway: notAll}},
		"an export beside a plain pod that is not ready": {
			objects{
				web, podOf("web-1", "10.1.0.2", plain, notReady), service, export,
				sliceOf("web", "10.1.0.1", "!10.1.0.2"),
			},
			answers{atGateway: "MESH web 10.1.0.1:8080."},
		},
		"an export beside a plain pod that has not started": {
			objects{web, podOf("web-1", "", plain, pending), service, export, sliceOf("web", "10.1.0.1")},
			answers{atGateway: "MESH web 10.1.0.1:8080."},
		},
		"an export beside a plain pod that still serves": {
			objects{
				web, podOf("web-1", "10.1.0.2", plain, notReady), service, export,
				sliceOf("web", "10.1.0.1", "!~10.1.0.2"),
			},
			answers{atGateway: notAll},
		},
		"an export of only plain pods, none ready": {
			objects{podOf("web-1", "10.1.0.2", plain, notReady), service, export}, answers{atGateway: notAll},
		},
		"an export beside a foreign pod that is not ready": {
			objects{web, podOf("db-0", "10.1.0.2", foreign), manual, export, sliceOf("web", "10.1.0.1", "!10.1.0.2")},
			answers{atGateway: "MESH web 10.1.0.1:8080."},
		},
		"an export of a false pod": {objects{web, service, export, sliceOf("web", "10.1.0.1", "192.0.2.7=x")},
			answers{atGateway: "PAUSED not every endpoint"}},
		"an export without pods": {objects{service, export}, answers{atGateway: "PAUSED Service web.shop has no pods"}},
		"an export without a ready pod": {objects{web, serviceOf("web", "None"), export, sliceOf("web", "!10.1.0.1")},
			answers{atGateway: "PAUSED Service web.shop has no pod that is ready"}},
		"an export whose pod has ended": {objects{web, service, export, sliceOf("web", "10.1.0.1", "!10.1.0.7=web-7")},
			answers{atGateway: "MESH"}},
		"an export of foreign pods": {objects{podOf("db-0", "10.1.0.1", foreign), manual, export,
			sliceOf("web", "10.1.0.1")},
			answers{atGateway: "REFUSED Service web.shop cannot be exported, because it has endpoints in " +
				"another namespace"}},
		"a headless export": {
			objects{web, podOf("web-1", "10.1.0.2"), serviceOf("web", "None"), export,
				sliceOf("web", "10.1.0.1", "!10.1.0.2")},
			answers{atGateway: "MESH web 10.1.0.1:8080."},
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, c.objects...)
			for key, want := range c.want {
				w.want(key, want)
			}
		})
	}
}

func TestEndpointsNameTheirServices(t *testing.T) {
	w := newWorld(t, podOf("db-0", "10.1.0.1", plain), podOf("db-1", "10.1.0.2"),
		serviceOf("web", "10.96.0.1", byHand), sliceOf("web", "192.0.2.7", "10.1.0.1", "10.1.0.2"),
		serviceOf("headless", "None", byHand), sliceOf("headless", "192.0.2.7"))
	of := func(to string) (out []string) {
		for _, s := range w.Answer(w.key("dialled/" + to)).GetDestination().GetEndpointOf() {
			out = append(out, fmt.Sprint(s.Name, ":", s.Port))
		}
		return out
	}
	for to, want := range map[string]string{
		"192.0.2.7:8080": "web.shop:80", "192.0.2.7:9090": "web.shop:90", "10.1.0.1:8080": "web.shop:80",
		"192.0.2.7:80": "", "192.0.2.8:8080": "", "10.1.0.2:8080": "",
	} {
		if got := strings.Join(of(to), " "); got != want {
			t.Errorf("%s is an endpoint of %q, want %q", to, got, want)
		}
	}
	woken := w.watch("dialled/192.0.2.7:8080")
	moved := sliceOf("web", "192.0.2.7", "10.1.0.1", "10.1.0.2")
	moved.Ports[0].Port = new(int32(8081))
	if w.Put(moved); !woken() || of("192.0.2.7:8080") != nil {
		t.Error("the old port is still an endpoint")
	}
	for i := range maxListed + 1 {
		name := fmt.Sprint("a", i)
		w.Put(serviceOf(name, fmt.Sprint("10.96.1.", i), byHand,
			func(s *corev1.Service) { s.CreationTimestamp = metav1.Unix(1e9, 0) }))
		w.Put(sliceOf(name, "192.0.2.7"))
	}
	if got := of("192.0.2.7:9090"); len(got) != maxListed || got[0] != "web.shop:90" {
		t.Errorf("among newer Services: %v", got)
	}
}

func TestWrongImports(t *testing.T) {
	for _, edit := range []serviceEdit{
		annotate(mesh.AnnotationImport, "db"), annotate(mesh.AnnotationImportGateway, ""),
		annotate(mesh.AnnotationImportGateway, "gw"), annotate(mesh.AnnotationImportGateway, "gw:0"),
		annotate(mesh.AnnotationImportGateway, ":443"), annotate(mesh.AnnotationImportIDs, "spiffe://far.org/*"),
		annotate(mesh.AnnotationImportIDs, "spiffe://far.org"),
		annotate(mesh.AnnotationImportIDs, "spiffe://far.org/"+strings.Repeat("x", maxAnswerPart)),
		func(s *corev1.Service) { delete(s.Annotations, mesh.AnnotationImport) },
		func(s *corev1.Service) { s.Spec.Selector = map[string]string{"app": "web"} },
	} {
		w := newWorld(t, importOf(edit), sliceOf("web", "192.0.2.7"))
		w.want("dialled/10.96.0.1:80", "REFUSED the import web.shop is invalid")
		if s := w.describe("shop").Namespace.Services[0]; s.Fault == "" || s.ImportedFrom != "" {
			t.Errorf("listed as %v", s)
		}
	}
}

func FuzzImport(f *testing.F) {
	f.Add("db.data", "gw:443,[::1]:1", "spiffe://far.org/db")
	f.Add("db", "[:", ",")
	f.Fuzz(func(t *testing.T, remote, gateways, ids string) {
		s := trimService(importOf(annotate(mesh.AnnotationImport, remote),
			annotate(mesh.AnnotationImportGateway, gateways),
			annotate(mesh.AnnotationImportIDs, ids)))
		_, _, named := mesh.ParseGatewayName(s.imports.remote.GatewayName(80))
		if s.fault == "" && (!named || len(s.imports.gateways) == 0 || len(s.imports.ids) == 0) {
			t.Errorf("accepted %+v", s.imports)
		}
	})
}

func TestHeadlessServiceOpensOnlyItsHostPods(t *testing.T) {
	forged := sliceOf("store", "192.0.2.10=store-0", "192.0.2.9=store-0")
	forged.Name, forged.Ports[0].Port = "forged", new(int32(22))
	w := newWorld(t, podOf("store-0", "192.0.2.10", onHost), serviceOf("store", "None"),
		sliceOf("store", "192.0.2.10=store-0"), forged,
		serviceOf("manual", "None", byHand), sliceOf("manual", "192.0.2.8", "192.0.2.10=store-0"))
	const outside = "spiffe://example.org/countersign/outside"
	w.rules = []*identity.Intention{
		{ID: "named", To: outside + "/shop/store", Action: identity.Allow},
		{ID: "wildcard", To: outside + "/shop/*", Action: identity.Allow},
		{ID: "deny", To: outside + "/*", Action: identity.Deny},
	}
	of := func(to string) string {
		var words []string
		for _, s := range w.Answer(w.key("dialled/" + to)).GetDestination().GetEndpointOf() {
			words = append(words, fmt.Sprint(s.Name, ":", s.Port))
			for _, r := range s.Rules {
				words = append(words, r.GetId())
			}
		}
		return strings.Join(words, " ")
	}
	for to, want := range map[string]string{
		"192.0.2.10:8080": "store.shop:8080 named deny", "192.0.2.10:9090": "store.shop:9090 named deny",
		"192.0.2.10:90": "", "192.0.2.10:22": "", "192.0.2.9:9090": "", "192.0.2.8:8080": "",
	} {
		if got := of(to); got != want {
			t.Errorf("%s has the Services and rules %q, want %q", to, got, want)
		}
	}
	woken := w.watch("dialled/192.0.2.10:8080")
	w.Put(podOf("store-0", "192.0.2.10", onHost, label("app", "other")))
	if !woken() {
		t.Error("the pod left the Service, but the watcher of its address was not woken")
	}
	if got := of("192.0.2.10:8080"); got != "" {
		t.Errorf("a pod that left the Service is an endpoint of %q, want none", got)
	}
}

func TestRulesOfOutsideServices(t *testing.T) {
	w := newWorld(t, podOf("web-0", "10.1.0.1", plain), serviceOf("web", "10.96.0.1"), serviceOf("db", "10.96.0.2"))
	service, pod, other := w.watch("dialled/10.96.0.1:80"), w.watch("dialled/10.1.0.1:80"),
		w.watch("dialled/10.96.0.2:80")
	action := identity.Allow
	add := func(to string) {
		t.Helper()
		r, err := identity.NormalizeIntention(w.cfg.TrustDomain, identity.Intention{
			ID: fmt.Sprint("r", len(w.rules)), From: "spiffe://example.org", To: identity.Pattern(to),
			Action: action, Note: "private",
		})
		if err != nil {
			t.Fatal(err)
		}
		w.rules = append(w.rules, &r)
		w.apply(&identity.Change{NewIntention: &r})
	}
	add("spiffe://example.org/ns/shop/*")
	if w.catchUp(); service() || pod() {
		t.Error("a rule for workloads woke a key")
	}
	add("spiffe://example.org/countersign/outside/shop/web")
	if w.catchUp(); !service() || !pod() || other() {
		t.Error("a rule for the Service did not wake exactly its keys")
	}
	add("spiffe://example.org") // r2 and r3 are too wide for an allow
	add("spiffe://example.org/countersign/*")
	add("spiffe://example.org/countersign/outside/*")
	action = identity.Deny
	add("spiffe://example.org")
	w.catchUp()
	w.want("dialled/10.96.0.1:80", "OUTSIDE web.shop r1 r4 r5.")
	w.want("dialled/10.1.0.1:80", "OUTSIDE web.shop r1 r4 r5.")
	for range 1000 {
		add("spiffe://example.org/countersign/outside/shop/*")
	}
	w.catchUp()
	w.want("dialled/10.96.0.1:80", "OUTSIDE web.shop too-many.")
}

func TestLimitsOfAnswers(t *testing.T) {
	w := newWorld(t, podOf("web-0", "10.1.0.1", plain), serviceOf("db", "10.96.0.1"))
	for i := range maxListed + 5 {
		w.Put(serviceOf(fmt.Sprint("s", i), "None", func(s *corev1.Service) { s.Spec.Selector["app"] = "web" }))
	}
	if got := w.Answer(w.key("dialled/10.1.0.1:80")).GetDestination().Services; len(got) != maxListed+1 ||
		!got[maxListed].TooManyRules {
		t.Errorf("%d Services, the last %v", len(got), got[len(got)-1])
	}
	for i := range maxRanges {
		w.Put(podOf(fmt.Sprint("db-", i), fmt.Sprintf("fd00:%x::1", i), func(p *corev1.Pod) {
			p.Spec.ServiceAccountName = p.Name + strings.Repeat("x", maxIDBytes/maxRanges)
		}))
	}
	w.want("namespace/shop", "false 0.0.0.0/0 ::/0.")
	w.want("dialled/10.96.0.1:80", "REFUSED the pods of Service db.shop have too many SPIFFE IDs (1024 IDs")
}
