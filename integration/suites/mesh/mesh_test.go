//go:build integration

package mesh

import (
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// TestMesh runs programs that know nothing of Countersign under the mesh, on one Kubernetes with kube-proxy. Each
// subtest has its own namespaces, and can be run alone.
func TestMesh(t *testing.T) {
	p := newMeshCluster(t, harness.KubeDomain)
	// A rotation waits for renewals at half of this time.
	p.installMesh("members.config={x509_ttl: 2m}",
		"mesh.proxy.metricsReaders=[spiffe://"+harness.KubeDomain+"/ns/metrics/sa/prometheus]")
	p.sideBySide(map[string]func(*meshPlay){
		"adoption": meshAdoption, "pods": meshPods, "bad_input": meshBadInput, "under_load": meshUnderLoad,
		"metrics": meshMetrics, "path": meshPath, "sentinel": meshSentinel, "operations": meshOperations,
	})
	t.Run("manual", func(t *testing.T) {
		harness.TypesManual(t)
		meshManual(p.in(t, ""))
	})
	t.Run("away", func(t *testing.T) { meshAway(p.in(t, "")) }) // it would disturb the others
}

// meshNamespace is a part of what countersign mesh status says.
type meshNamespace struct {
	Name, Mode, Verdict           string
	Calls, Denied, Plain, Outside []meshCall
	Obstacles                     []struct{ What, Do, Paste string }
	First, Doubts                 []string
	Command                       string
	Workloads                     []struct {
		Name              string
		Pods, Meshed      int
		Unmeshed, Unready []struct{ Reason string }
		SkipInbound       []int `json:"skip_inbound"`
	}
	Services []struct {
		Name, Fault  string
		Pods, Meshed int
		Exported     bool
		ImportedFrom string `json:"imported_from"`
	}
	Steps struct {
		MutualTLS meshStep `json:"mutual_tls"`
		Egress    meshStep
	}
}

type meshStep struct {
	Verdict   string
	Obstacles []struct{ Workload, Do, Paste string }
}

type meshCall struct {
	From, To          string
	Port, Connections int
	Rules             []string
	Denied            bool
}

// statusShows waits until the status of the namespace is as wanted, and returns the page that a person reads.
func (p *meshPlay) statusShows(what string, ok func(meshNamespace) bool) string {
	p.T.Helper()
	return p.statusShowsWithin(recordsDelay, what, ok)
}

func (p *meshPlay) statusShowsWithin(limit time.Duration, what string, ok func(meshNamespace) bool) string {
	p.T.Helper()
	p.eventuallyWithin(limit, "the status of "+p.NS+" shows "+what, func() error {
		out, err := p.Admin(p.Ctx, "mesh", "status", p.NS, "-o", "json")
		if err != nil {
			return err
		}
		var status struct{ Namespaces []meshNamespace }
		if harness.ParseJSON(p.T, out, &status); !slices.ContainsFunc(status.Namespaces, ok) {
			return fmt.Errorf("it is %s", out)
		}
		return nil
	})
	return p.countersign("mesh", "status", p.NS)
}

// hasCall reports whether connections from a caller to a port were counted, and decided by the rules.
func hasCall(calls []meshCall, from, to string, port int, rules ...string) bool {
	return slices.ContainsFunc(calls, func(c meshCall) bool {
		return strings.Contains(c.From, from) && strings.Contains(c.To, to) && c.Port == port && c.Connections > 0 &&
			!slices.ContainsFunc(rules, func(r string) bool { return !slices.Contains(c.Rules, r) })
	})
}

// unmeshed returns why pods of a workload have no proxy.
func (n meshNamespace) unmeshed(workload string) string {
	for _, w := range n.Workloads {
		if w.Name == workload && len(w.Unmeshed) > 0 {
			return w.Unmeshed[0].Reason
		}
	}
	return ""
}

func (n meshNamespace) hasObstacle(text string) bool {
	return strings.Contains(fmt.Sprint(n.Obstacles), text)
}

// serveBeyond starts a web server outside the cluster's ranges, and returns its address.
func (p *meshPlay) serveBeyond() string {
	p.T.Helper()
	return p.serveBeyondAt(node.Beyond + ":0")
}

func (p *meshPlay) serveBeyondAt(address string) string {
	p.T.Helper()
	var l net.Listener
	p.must(p.N.Enter(func() (err error) { l, err = net.Listen("tcp", address); return err }))
	server := http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintln(w, r.URL.Path)
	})}
	go server.Serve(l)
	p.T.Cleanup(func() { server.Close() })
	return l.Addr().String()
}

// connected waits until "pod visit" has an open connection, and returns how many events it has had.
func connected(r *harness.RunningPod) int {
	r.P.T.Helper()
	var seen []harness.Glimpse
	if err := r.Out.Wait(r.P.Ctx, "an open connection", func(lines []string) bool {
		seen = harness.Glimpses(lines)
		return len(seen) > 0 && seen[len(seen)-1].Event == "through"
	}); err != nil {
		r.P.T.Fatal(err)
	}
	return len(seen)
}

// meshAdoption takes nginx, PostgreSQL and NATS from no mesh through permissive to strict, in the order of a team's
// work. The namespace legacy stays outside.
func meshAdoption(p *meshPlay) {
	t := p.T
	shop, data, bus := p.namespace("shop", ""), p.namespace("data", ""), p.namespace("bus", "")
	legacy := p.namespace("legacy", "")
	busy := []string{"load", "http://web.shop/", "visit", "nats.bus:4222"}
	shop.deploy(shop.webApp("web", 2), clientApp("client", "Deployment", busy...))
	data.deploy(postgresApp())
	bus.deploy(natsApp())
	legacy.deploy(clientApp("old", "", busy...), legacy.webApp("archive", 1))
	legacy.m.OK("kubectl expose -n legacy service/archive --name billing --target-port 8080")
	web6 := byHTTP("[" + p.m.OK("kubectl get service -n shop web -o jsonpath={.spec.clusterIPs[1]}") + "]")
	web, db, nats := byHTTP("web.shop"), bySQL("db-0.db.data"), byNATS("nats.bus:4222")
	archive, billing, beyond := byHTTP("archive.legacy"), byHTTP("billing.legacy"), p.serveBeyond()
	old := legacy.ready("old", 1)
	shop.ready("web", 2)
	data.ready("db", 1)
	shop.ready("client", 1).onTheWire(true, web, web6, db, nats)

	t.Log("TURN ON: the label changes no running pod; the caller gets its proxy before the servers")
	var wide []string
	for _, ns := range []*meshPlay{shop, data, bus} {
		wide = append(wide, ns.allowAll())
		ns.label("permissive")
	}
	shop.statusShows("pods without the proxy", func(n meshNamespace) bool {
		return n.Mode == "permissive" && n.unmeshed("web") != "" && n.hasObstacle("web")
	})
	shop.restart("deployment/client")
	client := shop.ready("client", 1)
	client.onTheWire(true, web, db, nats, archive, byHTTP(beyond))
	unharmed("rolling into the mesh", func() {
		data.m.OK("kubectl rollout restart -n data statefulset/db && kubectl rollout restart -n bus deployment/nats")
		shop.restart("deployment/web")
		shop.ready("web", 2)
	}, client.follow("load"), old.follow("load"))
	data.m.OK("kubectl rollout status -n data statefulset/db && kubectl rollout status -n bus deployment/nats")
	bus.ready("nats", 1)
	pod := shop.ready("web", 2)
	client.onTheWire(false, web, web6, db, bySQL("db.data"), nats,
		byHTTP(pod.Status.PodIP+":8080"), byHTTP("["+pod.Status.PodIPs[1].IP+"]:8080"))
	old.onTheWire(true, web, web6, db, nats)

	t.Log("LOOK")
	page := shop.statusShows("who calls whom, and what stands in the way of strict", func(n meshNamespace) bool {
		return hasCall(n.Calls, "shop/client", "shop/web", 8080, wide[0]) && n.unmeshed("web") == "" &&
			hasCall(n.Plain, "legacy/old", "shop/web", 8080) && n.hasObstacle("legacy/old") &&
			hasCall(n.Outside, "shop/client", "archive.legacy", 80) && n.hasObstacle("archive.legacy") &&
			n.hasObstacle(node.Beyond)
	})
	if !strings.Contains(page, "legacy/old") {
		t.Error("the page does not name the plain caller")
	}
	bus.statusShows("the plain caller of a server that speaks first", func(n meshNamespace) bool {
		return hasCall(n.Plain, "legacy/old", "bus/nats", 4222) && hasCall(n.Calls, "shop/client", "bus/nats", 4222)
	})

	t.Log("ALLOW and ENFORCE, while the pods run")
	// A connection from the middle of a rollout stays plain, so the switch would close it. The status warns of that.
	if !strings.Contains(page, "shop/client may still hold plaintext connections") {
		t.Error("the page does not warn of the caller's open connections")
	}
	shop.restart("deployment/client")
	client = shop.ready("client", 1)
	stranger, member := old.follow("visit"), client.follow("visit")
	strangerSaw, memberSaw := connected(stranger), connected(member)
	unharmed("narrow rules and the switch to strict", func() {
		p.rule(shop.id("client"), shop.id("web"), "--allow", "--port", "8080")
		p.rule(shop.id("client"), data.id("db"), "--allow", "--port", "5432")
		p.rule(shop.id("client"), bus.id("nats"), "--allow")
		for i, ns := range []*meshPlay{shop, data, bus} {
			p.countersign("intention", "delete", wide[i])
			ns.label("strict")
		}
		stranger.Next("cut", strangerSaw)
		for _, c := range []call{web, web6, db, nats} {
			old.refusedSoon(c)
		}
		client.refusedSoon(archive)
	}, client.follow("load"))
	if seen := member.Seen(); len(seen) != memberSaw {
		t.Errorf("an allowed connection did not last: %v", seen[memberSaw:])
	}
	client.onTheWire(false, web, web6, db, nats)
	client.refused(billing)
	client.refused(byHTTP(beyond))

	t.Log("OUTSIDE: by a rule, and by an annotation")
	exit := p.rule(shop.id("client"), "spiffe://"+harness.KubeDomain+"/countersign/outside/legacy/billing", "--allow")
	client.reaches(billing)
	client.refused(archive)
	p.countersign("intention", "delete", exit)
	client.refusedSoon(billing)
	app := clientApp("report", "")
	app.annotations = `countersign.io/outside: "archive.legacy:80, ` + beyond + `"`
	shop.deploy(app)
	report := shop.ready("report", 1)
	report.onTheWire(true, archive, byHTTP(beyond))
	report.refused(billing)

	t.Log("DENIED and EXPLAINED")
	report.refused(web) // no rule names it
	report.refused(db)
	deny := p.rule(shop.id("*"), bus.id("nats"), "--deny")
	member.Next("cut", memberSaw)
	client.refused(nats)
	bus.statusShows("the rule that denied", func(n meshNamespace) bool {
		return n.Mode == "strict" && hasCall(n.Denied, "shop/client", "bus/nats", 4222, deny)
	})
	data.statusShows("the caller without a rule", func(n meshNamespace) bool {
		return hasCall(n.Denied, "shop/report", "data/db", 5432)
	})
	if out := p.countersign("intention", "explain", "--from", shop.id("client"), "--to", bus.id("nats"),
		"--port", "4222"); !strings.Contains(out, deny) {
		t.Error("the explanation does not name the rule")
	}
	p.countersign("intention", "delete", deny)
	member.Next("through", memberSaw)
	p.rule(shop.id("report"), shop.id("web"), "--allow", "--http", "GET /public/*")
	report.onTheWire(false, byHTTP("web.shop/public"))
	report.refused(web)

	t.Log("TURN OFF")
	p.m.OK("kubectl label namespace bus countersign.io/mesh- && kubectl label namespace shop countersign.io/mesh-")
	old.reaches(nats)
	unharmed("rolling out of the mesh", func() {
		shop.restart("deployment/web")
		shop.ready("web", 2)
	}, client.follow("load"), old.follow("load"))
	client.onTheWire(true, web)
}
