package directory

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/types/known/durationpb"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
)

const atImport = "dialled/10.96.0.1:80"

// twoClusters is a Service whose cluster main imports from the cluster far, or from the partner east.org. It needs a
// synctest bubble.
type twoClusters struct {
	*world // its view is that of main
	s      *Service

	mu       sync.Mutex
	far      kube.Mirror
	partners []identity.Federation
	entries  []*identity.Entry
	partner  chan partnerAnswer
	reading  map[string]int // the fetches that wait, by cluster
}

type partnerAnswer struct {
	catalog *imports.Catalog
	err     error
}

// newTwoClusters loads main with the objects, and far with db.shop, its export and a gateway.
func newTwoClusters(t *testing.T, objects ...metav1.Object) *twoClusters {
	w := &twoClusters{
		world: emptyWorld(t), partner: make(chan partnerAnswer), reading: map[string]int{},
		partners: []identity.Federation{{TrustDomain: "east.org"}},
	}
	w.clusters = []identity.KubeCluster{
		{Name: "far", Kubeconfig: "a", AgentAccounts: []string{"system/agent"}}, {Name: "main", Kubeconfig: "b"},
	}
	w.mirror = func(ctx context.Context, cluster string, to kube.Mirror) {
		if cluster == "main" {
			load(to, append(objects, namespaceOf("shop", mesh.Strict))...)
		} else {
			w.locked(func() { w.far = to })
			load(to, namespaceOf("shop", mesh.Strict), podOf("db-0", "10.1.0.1"), serviceOf("db", "10.96.0.9"),
				sliceOf("db", "10.1.0.1=db-0"), exportOf("db"), gatewayOf("system", "192.0.2.1"))
		}
		<-ctx.Done()
	}
	cfg := *w.cfg
	cfg.State, cfg.MeshCluster, cfg.Now, cfg.FetchExports = w, "main", time.Now, w.fetch
	w.s = New(cfg)
	go w.s.Run(t.Context())
	w.settle()
	w.view = w.s.views["main"].view
	w.watch(atImport) // so that a missed change leaves the old answer
	return w
}

func (w *twoClusters) locked(f func()) { w.mu.Lock(); defer w.mu.Unlock(); f() }

// settle outlasts the pauses between two catalogs, but not the longest after a fault.
func (w *twoClusters) settle() { time.Sleep(time.Second); synctest.Wait() }

func (w *twoClusters) Federations() (all []identity.Federation) {
	w.locked(func() { all = w.partners })
	return all
}

func (w *twoClusters) EntriesFor(wanted func(string) bool) (all iter.Seq[*identity.Entry]) {
	w.locked(func() {
		all = slices.Values(slices.DeleteFunc(slices.Clone(w.entries),
			func(e *identity.Entry) bool { return !wanted(e.SPIFFEID) }))
	})
	return all
}

func (w *twoClusters) fetch(ctx context.Context, _ identity.Federation, cluster, _ string) (*imports.Catalog, error) {
	w.locked(func() { w.reading[cluster]++ })
	defer w.locked(func() { w.reading[cluster]-- })
	select {
	case a := <-w.partner:
		return a.catalog, a.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// wantFault checks what mesh status and check say of the import web.shop.
func (w *twoClusters) wantFault(want string) {
	w.t.Helper()
	l, report, fault := &listStream{ctx: w.t.Context()}, &checks.Report{}, ""
	if err := w.s.ListMesh(&adminv1.ListMeshRequest{Cluster: "main", Namespace: "shop"}, l); err != nil {
		w.t.Fatal(err)
	}
	for _, s := range l.namespaces[0].Services {
		if s.Name == "web" {
			fault = s.Fault
		}
	}
	w.s.Examine(w.t.Context(), report)
	found := ""
	for _, f := range report.Findings {
		if f.Where == "import web.shop in kube cluster main" {
			found = f.What + ". To fix this, " + f.Todo
		}
	}
	for _, got := range []string{fault, found} {
		if !strings.Contains(got, want) || want == "" && got != "" {
			w.t.Errorf("status says %q and check %q, want %q", fault, found, want)
		}
	}
}

func gatewayOf(namespace, address string, edits ...serviceEdit) *corev1.Service {
	s := serviceOf(imports.GatewayService, "", edits...)
	s.Namespace, s.Spec.Ports = namespace, []corev1.ServicePort{{Port: 8443}}
	s.Status.LoadBalancer.Ingress = []corev1.LoadBalancerIngress{{IP: address}}
	return s
}

func importFrom(source string, edits ...serviceEdit) *corev1.Service {
	s := serviceOf("web", "10.96.0.1", append([]serviceEdit{
		byHand, annotate(mesh.AnnotationImport, "db.shop"), annotate(imports.AnnotationFrom, source),
	}, edits...)...)
	s.Spec.Ports = []corev1.ServicePort{{Port: 1}}
	return s
}

func partnersCatalog() *imports.Catalog {
	return &imports.Catalog{Version: "1", Gateways: []string{"gw.east.org:443"}, Exports: map[string][]imports.Port{
		"db.shop":    {{Number: 80, IDs: []string{"spiffe://east.org/db"}}},
		"local.shop": {{Number: 80, IDs: []string{"spiffe://east.org/db"}}},
	}}
}

func TestAnImportFollowsItsExport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTwoClusters(t, importFrom("far"))
		step := func(answer, fault string) {
			t.Helper()
			w.settle()
			w.want(atImport, answer)
			w.wantFault(fault)
		}
		step("MESH db 192.0.2.1:8443 80.db.shop."+mesh.ServerName+".", "")
		w.want("dialled/10.96.0.1:1", "REFUSED far does not export port 1 of db.shop")
		w.want("dialled/10.96.0.1:90", "REFUSED not every pod of db.shop in far has a mesh proxy")

		w.far.Put(podOf("db-1", "10.1.0.2", func(p *corev1.Pod) { p.Spec.ServiceAccountName = "new" }))
		step("MESH db new 192.0.2.1:8443", "")
		w.far.Drop(podOf("db-1", ""))
		w.far.Put(gatewayOf("bank", "192.0.2.66")) // a tenant's
		w.far.Put(gatewayOf("system", "192.0.2.2"))
		step("MESH db 192.0.2.2:8443 80", "")
		w.far.Put(gatewayOf("system", "192.0.2.2", annotate(imports.AnnotationGatewayAddress, "a.org:1, b.org:2")))
		step("MESH db a.org:1 b.org:2 80", "")
		wantGatewayFault := func(want bool) {
			t.Helper()
			report := &checks.Report{}
			w.s.Examine(t.Context(), report)
			if strings.Contains(fmt.Sprint(report.Findings), "gateway countersign-gateway.system in") != want {
				t.Errorf("check says %v", report.Findings)
			}
			// Its status would advise to put the members and agents into the mesh.
			if listed := w.s.views["far"].meshNamespaces(""); slices.Contains(listed, "system") {
				t.Errorf("mesh status lists %v", listed)
			}
		}
		wantGatewayFault(false)
		w.far.Put(gatewayOf("system", "192.0.2.2", annotate(imports.AnnotationGatewayAddress, "127.0.0.1:1")))
		step("REFUSED far has no gateway", imports.AnnotationGatewayAddress)
		wantGatewayFault(true)
		w.far.Drop(gatewayOf("system", ""))
		w.Put(importFrom("far", annotate(mesh.AnnotationImportGateway, "private.org:3")))
		step("MESH db private.org:3 80", "")

		w.far.Put(serviceOf("db", "10.96.0.9", func(s *corev1.Service) { s.Spec.Ports[0].Port = 81 }))
		step("REFUSED far does not export port 80", "")
		w.want("dialled/10.96.0.1:81", "MESH db private.org:3 81.db.shop")
		w.far.Put(serviceOf("db", "10.96.0.9"))
		w.far.Drop(exportOf("db"))
		step("REFUSED far exports no Service", "countersign mesh export")
		w.far.Put(exportOf("db"))
		step("MESH db private.org:3", "")
		w.far.Drop(podOf("db-0", ""))
		w.far.Put(sliceOf("db"))
		step("REFUSED Service db.shop has no ready pod", "has no ready pod")

		// The same name in another cluster is another export.
		w.Put(podOf("db-0", "10.1.0.1"))
		w.Put(serviceOf("db", "10.96.0.9"))
		w.Put(exportOf("db"))
		step("REFUSED Service db.shop has no ready pod", "has no ready pod")
		w.Put(importFrom("main", annotate(mesh.AnnotationImport, "cart.shop")))
		step("REFUSED main exports no Service",
			"main is the importing Kubernetes cluster itself. To fix this, import from")
		w.Put(importFrom("east.org"))
		step("REFUSED the exports of east.org cannot be read", "TRUST_DOMAIN/CLUSTER")
		w.Put(importFrom("far", annotate(mesh.AnnotationImportIDs, "spiffe://far.org/db")))
		step("REFUSED the import web.shop is invalid", "Remove one of the two")
		w.Put(importFrom("Far"))
		step("REFUSED the import web.shop is invalid", "Use a Kubernetes cluster's name")
	})
}

func TestAnImportFromAPartner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTwoClusters(t, importFrom("east.org/main"), podOf("local-0", "10.1.0.1"),
			serviceOf("local", "10.96.0.2"))
		const works = "MESH spiffe://east.org/db gw.east.org:443 80.db.shop." + mesh.ServerName
		step := func(a partnerAnswer, answer, fault string) {
			t.Helper()
			w.partner <- a
			synctest.Wait()
			w.want(atImport, answer)
			w.wantFault(fault)
		}
		w.want(atImport, "unknown")
		w.wantFault("")

		// This member has restarted while the partner is down. Its refusal must replace no agent's answer.
		down := partnerAnswer{err: errors.New("connection refused")}
		step(down, "REFUSED the exports of east.org/main cannot be read. "+
			"To see why, run: `countersign mesh status` stale.",
			"member m1 cannot read the exports of east.org/main: connection refused")
		step(partnerAnswer{catalog: partnersCatalog()}, works+".", "")
		w.want("dialled/10.96.0.2:80", "MESH local.")
		step(down, works+" stale.", "the import is not being updated")
		step(partnerAnswer{catalog: partnersCatalog()}, works+".", "")
		step(partnerAnswer{}, works+".", "")
		step(partnerAnswer{catalog: &imports.Catalog{Version: "2", Stale: true}}, works+" stale.", "cannot watch")
		step(partnerAnswer{catalog: &imports.Catalog{Version: "3"}}, "REFUSED east.org/main exports no", "exports no")

		// An import that was pointed elsewhere must not keep its old destination.
		w.Put(importFrom("east.org/other"))
		w.settle()
		step(down, "REFUSED the exports of east.org/other cannot be read. "+
			"To see why, run: `countersign mesh status`.", "cannot read")
		step(partnerAnswer{catalog: partnersCatalog()}, works+".", "")
		w.settle()
		if w.reading["main"] != 0 || w.reading["other"] != 1 {
			t.Errorf("the fetches that wait are %v, want one of other", w.reading)
		}

		w.locked(func() { w.partners = nil })
		w.s.Apply([]identity.Change{{Federation: "east.org"}})
		w.settle()
		w.want(atImport, "REFUSED the exports of east.org/other cannot be read. "+
			"To see why, run: `countersign mesh status`.")
		w.wantFault("there is no federation with east.org")
		w.locked(func() { w.partners = []identity.Federation{{TrustDomain: "east.org"}} })
		w.s.Apply([]identity.Change{{Federation: "east.org"}})
		step(partnerAnswer{catalog: partnersCatalog()}, works+".", "")
	})
}

func TestNewerImportsCannotCrowdOutASource(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTwoClusters(t, importFrom("far"))
		for i := range maxSources {
			s := importFrom(fmt.Sprintf("east.org/c%02d", i))
			s.Name, s.Spec.ClusterIPs = fmt.Sprint("s", i), []string{fmt.Sprint("10.96.1.", i)}
			s.CreationTimestamp = metav1.Unix(1e9, 0)
			w.Put(s)
		}
		w.settle()
		w.want(atImport, "MESH db")
		w.want("dialled/10.96.1.62:80", "unknown")
		w.want("dialled/10.96.1.63:80", "REFUSED")
		if w.reading["c62"] != 1 || w.reading["c63"] != 0 {
			t.Errorf("the fetches that wait are %v, want all but the last", w.reading)
		}
	})
}

func TestAPartnerLearnsOnlyTheIDsThatFederateWithIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTwoClusters(t)
		await := func(partner, have string) (*imports.Catalog, string) {
			t.Helper()
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			c, err := w.s.AwaitExports(ctx, "far", partner, have)
			if err != nil {
				t.Fatal(err)
			}
			return c, fmt.Sprint(c.Exports["db.shop"][0])
		}
		first, got := await("east.org", "")
		if same, _ := await("east.org", first.Version); got != "{80 [] not-federated}" || same != first {
			t.Errorf("without an entry: %s, and later %v", got, same)
		}
		time.AfterFunc(time.Second, func() {
			e := &identity.Entry{SPIFFEID: "db", FederatesWith: []string{"east.org"}}
			w.locked(func() { w.entries = append(w.entries, e) })
			w.s.Apply([]identity.Change{{NewEntry: e}})
		})
		began := time.Now()
		if _, got := await("east.org", first.Version); got != "{80 [db] }" || time.Since(began) > 2*time.Second {
			t.Errorf("with an entry: %s after %v", got, time.Since(began))
		}
		if _, got := await("west.org", ""); got != "{80 [] not-federated}" {
			t.Errorf("another partner: %s", got)
		}
		if _, err := w.s.AwaitExports(t.Context(), "nosuch", "east.org", ""); !errors.Is(err, identity.ErrNotFound) {
			t.Errorf("an unknown cluster: %v", err)
		}
	})
}

func TestALargeCatalogKeepsTheOldestExports(t *testing.T) {
	w := newWorld(t, podOf("zz-0", "10.1.0.1"), serviceOf("zz", "10.96.0.1"), exportOf("zz"))
	w.override = func(string) ([]string, time.Time, bool) {
		return []string{"spiffe://example.org/" + strings.Repeat("x", 2000)}, time.Time{}, true
	}
	w.Put(podOf("big-0", "10.1.0.2"))
	for i := range 600 {
		name := fmt.Sprint("big", i)
		w.Put(serviceOf(name, "", func(s *corev1.Service) { s.Spec.Selector["app"] = "big" }))
		w.Put(exportOf(name, func(s *corev1.Service) { s.CreationTimestamp = metav1.Unix(1e9, 0) }))
	}
	c, _ := w.catalogFor("")
	if data, _ := json.Marshal(c); !c.Truncated || c.Exports["zz.shop"] == nil || len(data) >= imports.MaxBytes {
		t.Errorf("%d bytes, truncated %t, and the oldest is %v", len(data), c.Truncated, c.Exports["zz.shop"])
	}
}

func TestAStatefulSetsPodsAreExportedSingly(t *testing.T) {
	stateful := ownedBy("StatefulSet", "db")
	key := func(port int, name string) string {
		return fmt.Sprintf("export/%d.%s.shop.%s", port, name, mesh.ServerName)
	}
	w := newWorld(t, podOf("db-0", "10.1.0.1", stateful), podOf("db-1", "10.1.0.2", stateful),
		podOf("db-x", "10.1.0.3"), podOf("web-0", "10.1.0.4", stateful), serviceOf("web", "None"),
		serviceOf("db", "None"), sliceOf("db", "10.1.0.1=db-0", "!10.1.0.2=db-1", "10.1.0.3=db-x"))
	w.watch(key(80, "db-0"))
	w.watch(key(80, "db-1"))
	w.want(key(80, "db-0"), "REFUSED port 80 of Service db-0.shop is not exported")
	w.Put(exportOf("db"))
	w.want(key(80, "db-0"), "MESH db 10.1.0.1:8080.")
	w.want(key(80, "db-1"), "PAUSED pod db-1.shop is not ready")
	w.want(key(90, "db-0"), "REFUSED pod db-0.shop has no proxy for port 90")
	for _, other := range []string{key(81, "db-0"), key(80, "db-x"), key(80, "web-0"), key(80, "db-2")} {
		w.want(other, "REFUSED port")
	}
	c, _ := w.catalogFor("")
	if got := fmt.Sprint(len(c.Exports), c.Exports["db-1.shop"][0]); got != "3 {80 [db] not-ready}" {
		t.Errorf("the catalog is %v", c.Exports)
	}

	w.Put(sliceOf("db", "10.1.0.1=db-0", "10.1.0.2=db-1"))
	w.want(key(80, "db-1"), "MESH db 10.1.0.2:8080.")
	w.Put(podOf("other-0", "10.1.0.2", newer)) // the address has a new owner
	w.want(key(80, "db-1"), "PAUSED")
	w.Put(podOf("db-1", "10.1.0.2", stateful, plain))
	w.want(key(80, "db-1"), "REFUSED pod db-1.shop has no proxy")
	w.Put(exportOf("db", annotate(mesh.AnnotationExportPorts, "90")))
	w.want(key(80, "db-0"), "REFUSED port 80")

	w.Put(exportOf("db"))
	w.Put(serviceOf("db-0", "10.96.0.5", func(s *corev1.Service) { s.Spec.Selector["app"] = "web" }))
	w.want(key(80, "db-0"), "MESH db 10.1.0.1:8080.")
	w.Put(exportOf("db-0"))
	w.want(key(80, "db-0"), "MESH web 10.96.0.5:80.")

	// An export that names the pod by mistake does not hide it.
	w.Drop(serviceOf("db-0", ""))
	w.want(key(80, "db-0"), "MESH db 10.1.0.1:8080.")
	if c, _ := w.catalogFor(""); c.Exports["db-0.shop"] == nil {
		t.Errorf("the catalog is %v", c.Exports)
	}
	if got := fmt.Sprint(w.describe("shop")); !strings.Contains(got, "export the Service of the pod's StatefulSet") {
		t.Errorf("the status is %s", got)
	}
}

func TestAnImportWhoseCallsAllFail(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTwoClusters(t, importOf(), serviceOf("db", "10.96.0.2"))
		call := func(o imports.Outcome) { w.NoteCall(w.key(atImport), uint32(o)) }
		w.wantFault("") // it is idle
		call(99)
		w.NoteCall(w.key("dialled/10.96.0.1:81"), uint32(imports.GatewayDown))
		w.NoteCall(w.key("dialled/10.96.0.2:80"), uint32(imports.GatewayDown))
		w.wantFault("")

		call(imports.GatewayDown)
		time.Sleep(3 * time.Minute)
		w.wantFault("all recent calls to port 80 have failed, the last 3m0s ago: the gateway cannot be reached. " +
			"To fix this, check")
		call(imports.Worked)
		w.wantFault("")
		time.Sleep(failingAfter)
		call(imports.Refused) // one caller has no rule
		w.wantFault("")
		time.Sleep(time.Second)
		call(imports.NotTrusted)
		w.wantFault("entry create --federates-with")
		time.Sleep(callMemory + time.Second)
		w.wantFault("")

		call(imports.GatewayRefuses)
		w.wantFault("does not forward the calls")
		w.Put(importOf(annotate(mesh.AnnotationImport, "right.data")))
		w.wantFault("")

		w.Put(importFrom("far"))
		w.settle()
		call(imports.GatewayDown)
		w.wantFault("the gateway cannot be reached")
		w.far.Put(gatewayOf("system", "192.0.2.2"))
		w.settle()
		w.wantFault("")
	})
}

func TestCallsToAPortThatAnImportLacks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTwoClusters(t, importFrom("far"))
		call := func(port int, o imports.Outcome) {
			w.NoteCall(w.key(fmt.Sprint("dialled/10.96.0.1:", port)), uint32(o))
		}
		call(80, imports.NoSuchPort) // by an older answer
		w.wantFault("")
		call(81, imports.NoSuchPort)
		w.wantFault("all recent calls to port 81 have failed, the last 0s ago: " +
			"this port of the import is not available")
		for port := range 2 * maxExceptions {
			call(1000+port, imports.NoSuchPort)
		}
		call(80, imports.GatewayDown)
		w.wantFault("the gateway cannot be reached")
		if kept := len(w.importStates()[0].Calls); kept != maxRefusedPorts+1 {
			t.Errorf("the calls to %d ports are kept", kept)
		}
		call(80, imports.Worked)
		w.far.Put(gatewayOf("system", "192.0.2.2"))
		w.settle()
		w.wantFault("")
		call(80, imports.Worked)
		call(79, imports.NoSuchPort) // one caller's slip
		w.wantFault("")
		time.Sleep(failingAfter + time.Second)
		call(80, imports.GatewayDown)
		call(79, imports.NoSuchPort)
		w.wantFault("the gateway cannot be reached")

		// The export's port changes under its callers, and back.
		time.Sleep(callMemory + time.Second)
		w.wantFault("")
		w.far.Put(serviceOf("db", "10.96.0.9", func(s *corev1.Service) { s.Spec.Ports[0].Port = 81 }))
		w.settle()
		call(80, imports.NoSuchPort)
		w.wantFault("all recent calls to port 80 have failed")
		w.far.Put(serviceOf("db", "10.96.0.9"))
		w.settle()
		w.wantFault("")

		w.far.Drop(exportOf("db"))
		w.settle()
		call(80, imports.NoSuchPort)
		if fault := w.s.brokenImports(t.Context()); strings.Contains(fmt.Sprint(fault), "recent calls") {
			t.Errorf("a known cause is not enough: %v", fault)
		}
	})
}

func TestASilentPartnerDoesNotHideFailedCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTwoClusters(t, importFrom("east.org/main"))
		w.partner <- partnerAnswer{catalog: partnersCatalog()}
		w.partner <- partnerAnswer{err: errors.New("connection refused")}
		synctest.Wait()
		w.NoteCall(w.key(atImport), uint32(imports.GatewayDown))
		w.wantFault("all recent calls to port 80 have failed")
		w.wantFault("the import is not being updated")
	})
}

// otherMember is a cluster whose second member listens in memory.
type otherMember struct{ *bufconn.Listener }

func (otherMember) Members() []peers.MemberStatus {
	return []peers.MemberStatus{{ID: "m1"}, {ID: "m2"}}
}

func (m otherMember) Dial(context.Context, identity.Member) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///m2", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return m.DialContext(ctx) }))
}

func TestFailedCallsAreKnownAtEveryMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		asked, other := newTwoClusters(t, importOf()), newTwoClusters(t, importOf())
		g, port := grpc.NewServer(), otherMember{bufconn.Listen(1 << 16)}
		memberv1.RegisterImportsServer(g, struct {
			memberv1.UnsafeImportsServer
			*Service
		}{Service: other.s})
		go g.Serve(port)
		defer g.Stop()
		asked.s.cfg.Members, asked.s.cfg.Log = port, slog.New(slog.DiscardHandler)
		other.NoteCall(other.key(atImport), uint32(imports.GatewayDown))
		asked.wantFault("the gateway cannot be reached")
		asked.NoteCall(asked.key(atImport), uint32(imports.Worked))
		asked.wantFault("")
	})
}

func TestACallThatWorkedAtAnotherMemberCounts(t *testing.T) {
	type calls = memberv1.ImportState_Calls
	for worked, broken := range map[time.Duration]bool{time.Second: false, 10 * time.Minute: true} {
		for _, order := range [][2]int{{0, 1}, {1, 0}} {
			all := []*calls{
				{Port: 80, Failed: durationpb.New(time.Minute), Outcome: uint32(imports.GatewayDown)},
				{Port: 80, Worked: durationpb.New(worked)},
			}
			h := importHealth{calls: map[uint32]*calls{}}
			for _, i := range order {
				h.add(fmt.Sprint("m", i), &memberv1.ImportState{Calls: all[i : i+1]})
			}
			if fault := h.verdict(); (fault != nil) != broken {
				t.Errorf("a call worked %v ago, in the order %v: the fault is %v", worked, order, fault)
			}
		}
	}
}
