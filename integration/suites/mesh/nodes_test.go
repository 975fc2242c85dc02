//go:build integration

package mesh

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestMeshOnThreeNodes repeats the steps of TestMesh with three members on three nodes, and adds those that take long.
// Each subtest can be run alone.
func TestMeshOnThreeNodes(t *testing.T) {
	harness.Slow(t, "prometheus", "apt:iptables")
	p := newMeshNodes(t, harness.KubeDomain, 3)
	p.installMesh("members.config={x509_ttl: 2m}", "members.antiAffinity=required", "resources=true",
		"mesh.proxy.metricsReaders=[spiffe://"+harness.KubeDomain+"/ns/metrics/sa/prometheus]")
	p.sideBySide(map[string]func(*meshPlay){
		"adoption": meshAdoption, "pods": meshPods, "under_load": meshUnderLoad, "metrics": meshMetrics,
		"path": meshPath,
	})
	p.sideBySide(map[string]func(*meshPlay){
		"operations": meshOperations, "advice": meshAdvice, "lost_identity": meshLostIdentity, "edges": meshEdges,
	})
	p.sideBySide(map[string]func(*meshPlay){
		"hung_proxy": meshHungProxy, "probe_reasons": meshProbeReasons, "nested": meshNested,
		"generated": meshGenerated,
	})
	// These would disturb the others.
	t.Run("known_destinations", func(t *testing.T) { meshKnownDestinations(p.in(t, "")) })
	t.Run("terminating", func(t *testing.T) { meshTerminating(p.in(t, "")) })
	t.Run("api_server_away", func(t *testing.T) { meshAPIServerAway(p.in(t, "")) })
	t.Run("aggregated_api", func(t *testing.T) { meshAggregatedAPI(p.in(t, "")) })
}

// onNode returns the app with its pods on one node.
func onNode(name string, a meshApp) meshApp {
	a.spec = "nodeSelector: {kubernetes.io/hostname: " + name + "}, " + a.spec
	return a
}

// neverFailed checks that a new pod's load is served from its first request on.
func neverFailed(pod *meshPod) *harness.RunningPod {
	pod.p.T.Helper()
	load := pod.follow("load")
	load.Next("served", 1)
	if seen := load.Seen(); slices.ContainsFunc(seen, func(g harness.Glimpse) bool { return g.Event == "failed" }) {
		pod.p.T.Errorf("requests of %s failed: %v", pod.Name, seen)
	}
	return load
}

// meshAdvice takes a namespace without any rule to strict, by doing only what mesh status says, under traffic.
func meshAdvice(p *meshPlay) {
	shop, old := p.namespace("advised", ""), p.namespace("advised-old", "")
	beyond := p.serveBeyond()
	shop.deploy(onNode("node-2", shop.webApp("web", 1)))
	old.deploy(old.webApp("archive", 1))
	shop.ready("web", 1)
	old.ready("archive", 1)
	shop.deploy(onNode("node-3", clientApp("client", "Deployment", "load", "http://web.advised/")),
		clientApp("report", "Deployment", "load", "http://"+beyond+"/"))
	old.deploy(clientApp("cron", "Deployment", "load", "http://web.advised/"),
		clientApp("reader", "Deployment", "load", "http://archive.advised-old/"))
	loadOf := func(in *meshPlay, app string) *harness.RunningPod { return in.ready(app, 1).follow("load") }
	client, cron, reader := loadOf(shop, "client"), loadOf(old, "cron"), loadOf(old, "reader")

	var status meshNamespace
	done := map[string]bool{}
	follow := func(what string, ok func(meshNamespace) bool) {
		shop.statusShowsWithin(2*recordsDelay, what, func(n meshNamespace) bool { status = n; return ok(n) })
		for _, command := range status.First {
			if !done[command] {
				done[command] = true
				p.m.OK("kubectl exec -n countersign countersign-0 -- /" + command)
			}
		}
	}
	unharmed("turning the mesh on", func() {
		follow("that the mesh is off", func(n meshNamespace) bool { return len(n.Workloads) == 3 })
		p.m.OK(status.Command)
		follow("pods to restart", func(n meshNamespace) bool { return n.Mode == "permissive" })
		shop.restart("deployment/web")
		shop.restart("deployment/report")
	}, client, cron)
	shop.restart("deployment/client")
	client = neverFailed(shop.ready("client", 1))

	unharmed("a caller's namespace joins", func() {
		paste := shop.advice("advised-old/cron calls")
		follow("the rules", func(n meshNamespace) bool { return len(n.First) > 0 })
		p.m.OK(paste)
		old.restart("deployment/archive")
	}, client, cron, reader)
	old.restart("deployment/cron")
	old.restart("deployment/reader")
	cron, reader = neverFailed(old.ready("cron", 1)), neverFailed(old.ready("reader", 1))

	shop.annotate("report", shop.advice("advised/report calls outside"))
	report := neverFailed(shop.ready("report", 1))
	unharmed("the switch to strict", func() {
		follow("that it is ready", func(n meshNamespace) bool { return n.Verdict == "ready" })
		p.m.OK(status.Command)
		address := shop.ready("web", 1).Status.PodIP + ":8080"
		p.eventually("plaintext is refused", func() error {
			if p.fromNode(address) == nil {
				return errors.New("it is accepted")
			}
			return nil
		})
	}, client, cron, reader, report)
}

// meshLostIdentity deletes the account of a running pod, and applies the cure that mesh status names.
func meshLostIdentity(p *meshPlay) {
	p = p.namespace("lost", "strict")
	p.allowAll()
	app := clientApp("again", "Deployment")
	p.deploy(p.webApp("web", 1), app)
	p.ready("again", 1).reaches(byHTTP("web.lost"))
	p.m.OK("kubectl delete -n lost serviceaccount/again")
	page := p.statusShowsWithin(2*recordsDelay, "the proxy without an identity", func(n meshNamespace) bool {
		return n.hasObstacle("lost/again has 1 pod whose proxy has no identity") && n.hasObstacle("replace the pod")
	})
	if !strings.Contains(page, "1 of 1, 1 NOT WORKING") {
		p.T.Error("the table counts the proxy as working")
	}
	p.deploy(app)
	p.restart("deployment/again")
	p.ready("again", 1).reaches(byHTTP("web.lost"))
	p.statusShows("no obstacle", func(n meshNamespace) bool { return len(n.Obstacles) == 0 })
}

// meshEdges reaches strict pods on other nodes by a host port, by an ExternalName, and from a Prometheus without a
// proxy.
func meshEdges(p *meshPlay) {
	p = p.namespace("edges", "strict")
	p.m.OK("kubectl label namespace edges pod-security.kubernetes.io/enforce-")
	p.allowAll()
	onPort := func(name, node, port string) meshApp {
		a := onNode(node, p.webApp(name, 1))
		a.containers[0] = strings.Replace(a.containers[0], "containerPort:", "hostPort: "+port+", containerPort:", 1)
		return a
	}
	permissive := onPort("open", "node-2", "18080")
	permissive.annotations = `countersign.io/permissive-ports: "8080"`
	p.deploy(permissive, onPort("closed", "node-3", "18081"), onNode("node-1", clientApp("client", "")))
	open, closed, client := p.ready("open", 1), p.ready("closed", 1), p.ready("client", 1)

	p.T.Log("HOST PORTS count as outside the mesh")
	p.eventually("the permissive host port answers", func() error { return p.fromNode(open.Status.HostIP + ":18080") })
	if p.fromNode(closed.Status.HostIP+":18081") == nil {
		p.T.Error("a strict pod accepts plaintext on its host port")
	}
	p.advice("port 8080 of edges/closed is called in plaintext") // so the call did reach the proxy
	client.refused(byHTTP(open.Status.HostIP + ":18080"))
	client.onTheWire(false, byHTTP("open.edges"), byHTTP("closed.edges"))

	p.T.Log("an EXTERNALNAME is as good as the name that it stands for")
	p.m.OK("kubectl create service externalname -n edges alias --external-name closed.edges.svc.cluster.local")
	client.onTheWire(false, byHTTP("alias.edges"))
	wrong := clientApp("wrong", "")
	wrong.annotations = "countersign.io/outside: alias.edges"
	p.m.Refuses(piped(wrong.manifest(p.NS), "kubectl apply -f -"), "ExternalName")

	p.T.Log("PROMETHEUS reads totals and permissive ports, and nothing else")
	want := map[string]string{
		open.Status.PodIP + ":8080": "up", closed.Status.PodIP + ":4812": "up",
		closed.Status.PodIP + ":8080": "down", open.Status.PodIP + ":4813": "down",
	}
	dir, config := p.T.TempDir(), "scrape_configs:\n- job_name: pods\n  scrape_interval: 3s\n  static_configs:\n"
	for target := range want {
		config += "  - targets: ['" + target + "']\n"
	}
	p.must(os.WriteFile(filepath.Join(dir, "prometheus.yml"), []byte(config), 0o644))
	prometheus := exec.CommandContext(p.Ctx, cluster.Tool("prometheus/usr/bin/prometheus"),
		"--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address=127.0.0.1:9090")
	prometheus.Dir = dir
	p.must(p.N.Enter(prometheus.Start))
	defer func() { prometheus.Process.Kill(); prometheus.Wait() }()
	p.eventually("Prometheus has scraped", func() error {
		out, err := p.N.Run(p.Ctx, "", "curl", "-sSf", "--noproxy", "*", "http://127.0.0.1:9090/api/v1/targets")
		if err != nil {
			return err
		}
		var answer struct {
			Data struct {
				ActiveTargets []struct {
					Labels struct{ Instance string }
					Health string
				}
			}
		}
		harness.ParseJSON(p.T, out, &answer)
		got := map[string]string{}
		for _, target := range answer.Data.ActiveTargets {
			got[target.Labels.Instance] = target.Health
		}
		if fmt.Sprint(got) != fmt.Sprint(want) {
			return fmt.Errorf("the targets are %v, want %v", got, want)
		}
		return nil
	})
}

// meshAPIServerAway shows that calls go on until the SVIDs end, and resume by themselves.
func meshAPIServerAway(p *meshPlay) {
	p = p.namespace("outage", "strict")
	_, load := p.withLoad(1)
	tap := p.tapped(func() {
		unharmed("the API server stops", func() { p.must(p.N.StopAPI(p.Ctx)) }, load)
		load.Next("failed", len(load.Seen()))
		p.must(p.N.StartAPI(p.Ctx))
		load.Next("served", len(load.Seen()))
	})
	if tap.Saw(loadPath) {
		p.T.Error("a request passed in plaintext")
	}
}

// meshAggregatedAPI registers an API that never answers, which breaks every client's discovery.
func meshAggregatedAPI(p *meshPlay) {
	p = p.namespace("aggregated", "permissive")
	p.deploy(p.webApp("web", 1))
	p.ready("web", 1)
	p.Apply(`{apiVersion: apiregistration.k8s.io/v1, kind: APIService, metadata: {name: v1.toys.example.org},
  spec: {group: toys.example.org, version: v1, groupPriorityMinimum: 1, versionPriority: 1,
    insecureSkipTLSVerify: true, service: {namespace: aggregated, name: web, port: 80}}}`)
	const want = `countersign.io/permissive-ports: "8080"`
	if got := p.advice("aggregated/web for the aggregated API v1.toys.example.org"); got != want {
		p.T.Errorf("the advice is %s, want %s", got, want)
	}
}
