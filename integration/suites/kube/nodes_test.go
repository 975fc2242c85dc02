//go:build integration

package kube

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

const memberPods = "app.kubernetes.io/name=countersign"

// pool is a Kubernetes of several nodes that belongs to one test.
type pool struct {
	*harness.Play
	m        *harness.Terminal
	programs string
	images   []node.Image
	nodes    map[string]*node.Node
}

// newPool starts three nodes with a default storage class.
func newPool(t *testing.T, limit time.Duration) *pool {
	t.Helper()
	harness.Slow(t)
	harness.NeedRoot(t)
	programs, err := harness.BuildStatic()
	if err != nil {
		t.Fatal(err)
	}
	n, err := harness.StartNode()
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	p := &pool{
		Play:  &harness.Play{Stage: &harness.Stage{N: n}, T: t, Ctx: ctx, NS: "default"},
		nodes: map[string]*node.Node{n.Name(): n}, programs: programs,
	}
	p.m = p.Terminal()
	t.Cleanup(func() {
		defer cancel()
		if t.Failed() {
			_, _, _ = p.m.Run("kubectl get nodes,pods,pvc -A -o wide; kubectl get events")
			t.Log(p.Explain(ctx, errors.New("what the product wrote")))
		}
		p.noError(n.Close())
	})
	product := node.Installation{Programs: programs}.Images()
	p.noError(errors.Join(n.Build(ctx, product...), n.DefaultStorageClass(ctx)))
	p.images = append(product, harness.AppImageOf(programs))
	p.addNode()
	p.addNode()
	return p
}

func (p *pool) noError(err error) {
	p.T.Helper()
	if err != nil {
		p.T.Fatal(err)
	}
}

func (p *pool) addNode() {
	p.T.Helper()
	w, err := p.N.AddWorker(p.Ctx, p.images...)
	p.noError(err)
	p.nodes[w.Name()] = w
}

// line returns a documented command for the tests' trust domain and for a node.
func (p *pool) line(page, begins, nodeName string) string {
	p.T.Helper()
	here := strings.NewReplacer("example.org", harness.KubeDomain, "NODE", nodeName)
	return here.Replace(documented(p.T, page, begins))
}

// installDefaults installs the chart with its default values, by Helm.
func (p *pool) installDefaults() {
	p.T.Helper()
	began := time.Now()
	p.m.OK(p.line(installGuide, "helm install countersign deploy/", ""))
	p.m.OK(p.line(installGuide, createSealSecret, ""))
	if out := p.m.OK(p.line(installGuide, "helm test countersign", "")); !strings.Contains(out,
		"spiffe://"+harness.KubeDomain+"/ns/countersign/") {
		p.T.Errorf("helm test shows no SVID: %s", out)
	}
	p.T.Logf("helm install and helm test took %v", harness.Since(began))
}

// retry repeats a command until it succeeds, and returns its output.
func (p *pool) retry(line string) string {
	p.T.Helper()
	for deadline := time.Now().Add(2 * time.Minute); ; time.Sleep(time.Second) {
		out, faults, err := p.m.Run(line)
		if err == nil {
			return out
		}
		if time.Now().After(deadline) {
			p.T.Fatalf("%s: %v: %s", line, err, faults)
		}
	}
}

// memberOn waits until a node runs a ready member, and returns its name.
func (p *pool) memberOn(nodeName string) string {
	p.T.Helper()
	return p.readyOn(nodeName, "countersign", memberPods).Name
}

// readyOn waits until a node runs a ready pod that the selector matches.
func (p *pool) readyOn(nodeName, ns, selector string) (pod *corev1.Pod) {
	p.T.Helper()
	ctx, cancel := context.WithTimeout(p.Ctx, 3*time.Minute)
	defer cancel()
	query := map[string][]string{"labelSelector": {selector}, "fieldSelector": {"spec.nodeName=" + nodeName}}
	if err := p.N.Watch(ctx, "/api/v1/namespaces/"+ns+"/pods", query, func(ev node.Event) (bool, error) {
		pod = &corev1.Pod{}
		err := json.Unmarshal(ev.Object, pod)
		return ev.Type != "DELETED" && node.PodReady(pod), err
	}); err != nil {
		p.T.Fatalf("waiting for a ready pod %s on %s: %v", selector, nodeName, err)
	}
	return pod
}

// deploy runs one pod with a CSI volume on any of the nodes.
func (p *pool) deploy(app, nodeNames string) {
	p.T.Helper()
	affinity := "  affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: " +
		"[{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [" + nodeNames + "]}]}]}}}\n"
	_, template, _ := strings.Cut(p.PodManifest(app, "default", harness.Volume, harness.VolumeMounts, affinity, "/pod",
		"follow"), "kind: Pod")
	p.Apply(fmt.Sprintf("apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: %[1]s}\nspec:\n"+
		"  selector: {matchLabels: {app: %[1]s}}\n  template:%[2]s", app, strings.ReplaceAll(template, "\n", "\n    ")))
}

// identityOn waits until the application's pod on a node gets the ID from its volume.
func (p *pool) identityOn(nodeName, app, id string) *corev1.Pod {
	p.T.Helper()
	pod := p.readyOn(nodeName, p.NS, "app="+app)
	p.retry("kubectl exec " + pod.Name + " -- /countersign-agent fetch x509 | grep spiffe://" + harness.KubeDomain + id)
	return pod
}

// TestNodesDrainedAndLost installs the default chart on three real kubelets. It drains a node, adds one, reboots one
// and loses one. Members move with their volumes, pods get their identity on every node, and no handshake fails.
func TestNodesDrainedAndLost(t *testing.T) {
	harness.TypesManual(t)
	began := time.Now()
	step := func(what string) { t.Logf("after %v: %s", harness.Since(began), what) }
	p := newPool(t, 10*time.Minute)
	step("install")
	p.installDefaults()
	exec := "kubectl exec -n countersign " + p.memberOn("node-1") + " -- /countersign "
	second, third := p.memberOn("node-2"), p.memberOn("node-3")
	p.retry(exec + "cluster status")
	p.Pin = strings.TrimSpace(p.retry(exec + "bundle show | awk '/ca pin/ {print $3}'"))
	const usual = "/ns/default/sa/default"
	p.deploy("web", "node-2, node-4")
	p.deploy("db", "node-3")
	k := talking(p.Play)
	evicted := p.Token(p.identityOn("node-2", "web", usual))
	p.identityOn("node-3", "db", usual)
	accepted(p.Play, evicted)

	step("drain node-2; the budget protects the other members until node-4 takes its member")
	p.retry("timeout 2m " + p.line(clusterGuide, "kubectl drain", "node-2"))
	p.m.Refuses(p.line(clusterGuide, "kubectl drain", "node-3")+" --dry-run=server --timeout=3s", "disruption budget")
	p.addNode()
	if got := p.memberOn("node-4"); got != second {
		t.Fatalf("node-4 runs %s, want %s", got, second)
	}
	lost := p.Token(p.identityOn("node-4", "web", usual))
	p.retry(exec + "cluster status")
	refused(p.Play, evicted, "is gone")
	k.shaken(10)

	step("reboot node-3; the other two members commit an entry meanwhile")
	p.noError(p.nodes["node-3"].PowerOff())
	p.retry(exec + "entry list | grep /meanwhile || " +
		exec + "entry create -s k8s:ns:default -s k8s:sa:default --id spiffe://" + harness.KubeDomain + "/meanwhile")
	p.identityOn("node-4", "web", "/meanwhile")
	p.noError(p.nodes["node-3"].PowerOn(p.Ctx))
	p.identityOn("node-3", "db", "/meanwhile")
	p.retry("kubectl exec -n countersign " + third + " -- /countersign cluster status")

	step("lose node-4 for good; its member and its pod move to node-2")
	p.noError(p.nodes["node-4"].PowerOff())
	p.m.OK("kubectl uncordon node-2")
	p.m.OK(p.line(clusterGuide, "kubectl taint node", "node-4"))
	p.identityOn("node-2", "web", "/meanwhile")
	if got := p.memberOn("node-2"); got != second {
		t.Fatalf("node-2 runs %s, want %s", got, second)
	}
	p.retry(exec + "cluster status")
	refused(p.Play, lost, "is gone")
	k.shaken(10)
}
