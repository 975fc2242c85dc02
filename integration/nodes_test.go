//go:build integration

package integration

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/integration/node"
)

const memberPods = "app.kubernetes.io/name=countersign"

// pool is a Kubernetes of several nodes that belongs to one test.
type pool struct {
	*play
	m      *terminal
	images []node.Image
	nodes  map[string]*node.Node
}

// newPool starts three nodes with a default storage class.
func newPool(t *testing.T) *pool {
	t.Helper()
	if os.Getenv("NODES") == "" {
		t.Skip("four kubelets would starve the tests beside them: make nodes runs this")
	}
	needRoot(t)
	if _, err := os.Stat("kube/bin/debs/usr/bin/containerd"); err != nil {
		t.Skipf("%v: make integration unpacks it", err)
	}
	programs, err := static()
	if err != nil {
		t.Fatal(err)
	}
	n, err := startNode()
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	p := &pool{
		play: &play{stage: &stage{n: n}, t: t, ctx: ctx, ns: "default"}, nodes: map[string]*node.Node{n.Name(): n},
	}
	p.m = p.terminal()
	t.Cleanup(func() {
		defer cancel()
		if t.Failed() {
			_, _, _ = p.m.run("kubectl get nodes,pods,pvc -A -o wide; kubectl get events")
			t.Log(p.explain(ctx, errors.New("what the product wrote")))
		}
		p.noError(n.Close())
	})
	product := node.Installation{Programs: programs}.Images()
	p.noError(errors.Join(n.Build(ctx, product...), n.DefaultStorageClass(ctx)))
	p.images = append(product, appImageOf(programs))
	p.addNode()
	p.addNode()
	return p
}

func (p *pool) noError(err error) {
	p.t.Helper()
	if err != nil {
		p.t.Fatal(err)
	}
}

func (p *pool) addNode() {
	p.t.Helper()
	w, err := p.n.AddWorker(p.ctx, p.images...)
	p.noError(err)
	p.nodes[w.Name()] = w
}

// line returns a documented command for the tests' trust domain and for a node.
func (p *pool) line(begins, nodeName string) string {
	p.t.Helper()
	return strings.NewReplacer("example.org", kubeDomain, "NODE", nodeName).Replace(documented(p.t,
		"KUBERNETES.md", begins))
}

// installDefaults installs the chart with its default values: by Helm, if there is one.
func (p *pool) installDefaults() {
	p.t.Helper()
	if _, err := os.Stat("helm/bin/helm"); err != nil {
		p.m.ok(p.line(installLine, ""))
		return
	}
	began := time.Now()
	p.m.ok(p.line("helm install countersign", ""))
	if out := p.m.ok(p.line("helm test countersign", "")); !strings.Contains(out,
		"spiffe://"+kubeDomain+"/ns/countersign/") {
		p.t.Errorf("helm test shows no SVID: %s", out)
	}
	p.t.Logf("helm install and helm test took %v", since(began))
}

// retry repeats a command until it succeeds, and returns its output.
func (p *pool) retry(line string) string {
	p.t.Helper()
	for deadline := time.Now().Add(2 * time.Minute); ; time.Sleep(time.Second) {
		out, faults, err := p.m.run(line)
		if err == nil {
			return out
		}
		if time.Now().After(deadline) {
			p.t.Fatalf("%s: %v: %s", line, err, faults)
		}
	}
}

// memberOn waits until a node runs a ready member, and returns its name.
func (p *pool) memberOn(nodeName string) string {
	p.t.Helper()
	return p.readyOn(nodeName, "countersign", memberPods).Name
}

// readyOn waits until a node runs a ready pod that the selector matches.
func (p *pool) readyOn(nodeName, ns, selector string) (pod *corev1.Pod) {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.ctx, 3*time.Minute)
	defer cancel()
	query := map[string][]string{"labelSelector": {selector}, "fieldSelector": {"spec.nodeName=" + nodeName}}
	if err := p.n.Watch(ctx, "/api/v1/namespaces/"+ns+"/pods", query, func(ev node.Event) (bool, error) {
		pod = &corev1.Pod{}
		err := json.Unmarshal(ev.Object, pod)
		return ev.Type != "DELETED" && node.PodReady(pod), err
	}); err != nil {
		p.t.Fatalf("waiting for a ready pod %s on %s: %v", selector, nodeName, err)
	}
	return pod
}

// deploy runs one pod with a CSI volume on any of the nodes.
func (p *pool) deploy(app, nodeNames string) {
	p.t.Helper()
	affinity := "  affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: " +
		"[{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [" + nodeNames + "]}]}]}}}\n"
	_, template, _ := strings.Cut(p.podManifest(app, "default", volume, volumeMounts, affinity, "/pod", "follow"),
		"kind: Pod")
	p.apply(fmt.Sprintf("apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: %[1]s}\nspec:\n"+
		"  selector: {matchLabels: {app: %[1]s}}\n  template:%[2]s", app, strings.ReplaceAll(template, "\n", "\n    ")))
}

// identityOn waits until the application's pod on a node gets the ID from its volume.
func (p *pool) identityOn(nodeName, app, id string) *corev1.Pod {
	p.t.Helper()
	pod := p.readyOn(nodeName, p.ns, "app="+app)
	p.retry("kubectl exec " + pod.Name + " -- /countersign-agent fetch x509 | grep spiffe://" + kubeDomain + id)
	return pod
}

// TestNodesDrainedAndLost installs the default chart on three real kubelets. It drains a node, adds one, reboots one
// and loses one. Members move with their volumes, pods get their identity on every node, and no handshake fails.
func TestNodesDrainedAndLost(t *testing.T) {
	typesManual(t)
	began := time.Now()
	step := func(what string) { t.Logf("after %v: %s", since(began), what) }
	p := newPool(t)
	step("install")
	p.installDefaults()
	exec := "kubectl exec -n countersign " + p.memberOn("node-1") + " -- /countersign "
	second, third := p.memberOn("node-2"), p.memberOn("node-3")
	p.retry(exec + "cluster status")
	p.pin = strings.TrimSpace(p.retry(exec + "bundle show | awk '/ca pin/ {print $3}'"))
	const usual = "/ns/default/sa/default"
	p.deploy("web", "node-2, node-4")
	p.deploy("db", "node-3")
	k := p.talking()
	evicted := p.token(p.identityOn("node-2", "web", usual))
	p.identityOn("node-3", "db", usual)
	p.accepted(evicted)

	step("drain node-2; the budget protects the other members until node-4 takes its member")
	p.retry("timeout 2m " + p.line("kubectl drain", "node-2"))
	p.m.refuses(p.line("kubectl drain", "node-3")+" --dry-run=server --timeout=3s", "disruption budget")
	p.addNode()
	if got := p.memberOn("node-4"); got != second {
		t.Fatalf("node-4 runs %s, want %s", got, second)
	}
	lost := p.token(p.identityOn("node-4", "web", usual))
	p.retry(exec + "cluster status")
	p.refused(evicted, "is gone")
	k.shaken(10)

	step("reboot node-3; the other two members commit an entry meanwhile")
	p.noError(p.nodes["node-3"].PowerOff())
	p.retry(exec + "entry list | grep /meanwhile || " +
		exec + "entry create -s k8s:ns:default -s k8s:sa:default --id spiffe://" + kubeDomain + "/meanwhile")
	p.identityOn("node-4", "web", "/meanwhile")
	p.noError(p.nodes["node-3"].PowerOn(p.ctx))
	p.identityOn("node-3", "db", "/meanwhile")
	p.retry("kubectl exec -n countersign " + third + " -- /countersign cluster status")

	step("lose node-4 for good; its member and its pod move to node-2")
	p.noError(p.nodes["node-4"].PowerOff())
	p.m.ok("kubectl uncordon node-2")
	p.m.ok(p.line("kubectl taint node", "node-4"))
	p.identityOn("node-2", "web", "/meanwhile")
	if got := p.memberOn("node-2"); got != second {
		t.Fatalf("node-2 runs %s, want %s", got, second)
	}
	p.retry(exec + "cluster status")
	p.refused(lost, "is gone")
	k.shaken(10)
}
