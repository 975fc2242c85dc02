//go:build integration

package integration

import (
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/integration/node"
)

// terminal returns a shell with the administrator's kubeconfig for the node's cluster.
func (p *play) terminal() *terminal {
	m := newTerminal(p.t, p.ctx, p.n.Kubeconfig(), "image: {registry: node.test, tag: it}\n")
	m.enter = p.n.Enter
	return m
}

// TestStageScale scales from three members to one and straight back. The departing members leave the cluster first, so
// that the remaining one has a quorum, and they join anew with the volumes that they had. A pod's identity outlives it.
func TestStageScale(t *testing.T) {
	p := onStage(t)
	p.account("web")
	r := p.follow("web", "web", "")
	first := r.identity()
	count := func(want int) {
		t.Helper()
		out, err := p.admin(p.ctx, "cluster", "members", "-o", "json")
		if err != nil || strings.Count(out, `"id"`) != want {
			t.Errorf("want %d members: %v: %s", want, err, out)
		}
	}
	p.install("--set", "members.replicas=1")
	p.rolled("from 3 members to 1")
	count(1)
	if out, err := p.admin(p.ctx, "entry", "create", "-s", "k8s:ns:none",
		"--id", "spiffe://"+kubeDomain+"/scaled"); err != nil {
		t.Errorf("the one that stays decides nothing: %v: %s", err, out)
	}
	r.until("a renewal", len(r.seen()), func(g glimpse) bool { return g.Event == "svid" && g.Serial != first.Serial })
	p.install()
	p.rolled("back to 3")
	count(members)
}

// TestStageUninstall: a pod that has a volume cannot end once the agents are gone. The documented commands find such a
// pod beforehand, and release it afterwards without a member. Installed again, it is the same trust domain.
func TestStageUninstall(t *testing.T) {
	typesManual(t)
	p := onStage(t)
	t.Cleanup(func() { // for the tests that follow
		p.install()
		p.rolled("installing it again")
		if out, err := p.admin(p.ctx, "bundle", "show", "-o", "json"); err != nil || !strings.Contains(out, p.pin) {
			t.Errorf("it has another CA than before: %v: %s", err, out)
		}
	})
	p.account("web")
	p.follow("web", "web", "").identity()
	m := p.terminal()
	if out := m.ok(documented(t, "KUBERNETES.md",
		"kubectl get pods -A -o custom-columns=")); !strings.Contains(out, p.ns) {
		t.Errorf("the pod is not among those that have a volume:\n%s", out)
	}
	agent := p.agentPod()
	m.ok(documented(t, "KUBERNETES.md", "countersign uninstall kube | kubectl delete"))
	if err := p.n.WaitGone(p.ctx, "/api/v1/namespaces/countersign/pods", agent); err != nil {
		t.Fatal(err)
	}
	m.ok("kubectl delete pod -n " + p.ns + " web --wait=false")
	if err := node.WaitFor(p.ctx, p.n, "/api/v1/namespaces/"+p.ns+"/pods", "web", "its container has ended",
		func(o *corev1.Pod) bool {
			return len(o.Status.ContainerStatuses) == 1 && o.Status.ContainerStatuses[0].State.Terminated != nil
		}); err != nil {
		t.Fatal(err)
	}
	if _, _, err := m.run("kubectl wait -n " + p.ns + " --for=delete pod/web --timeout=10s"); err == nil {
		t.Error("the pod ended without a driver: the documentation warns for nothing")
	}
	back := documented(t, "KUBERNETES.md",
		"countersign install kube --trust-domain example.org -f bin/image/values.yaml --set members.enabled=false")
	if _, faults, err := m.run(strings.Replace(back, "example.org", kubeDomain, 1)); err != nil {
		t.Fatal(faults)
	}
	m.ok("kubectl wait -n " + p.ns + " --for=delete pod/web --timeout=3m")
}

// agentPod is the agent's pod on the node.
func (p *play) agentPod() string {
	p.t.Helper()
	pods, err := p.n.Pods(p.ctx, "countersign", "app.kubernetes.io/name=countersign-agent")
	if err != nil || len(pods) != 1 {
		p.t.Fatalf("%d agents, %v", len(pods), err)
	}
	return pods[0].Name
}

// TestStageTried: the documented way to try an installation without Helm shows an SVID.
func TestStageTried(t *testing.T) {
	typesManual(t)
	p := onStage(t)
	m := p.terminal()
	t.Cleanup(func() { m.ok("kubectl delete pod -n countersign countersign-test --ignore-not-found") })
	m.ok(strings.Replace(documented(t, "KUBERNETES.md",
		"countersign install kube --trust-domain example.org -f bin/image/values.yaml --test"),
		"example.org", kubeDomain, 1))
	m.ok(documented(t, "KUBERNETES.md", "kubectl wait -n countersign --for=jsonpath"))
	if out := m.ok(documented(t, "KUBERNETES.md",
		"kubectl logs -n countersign countersign-test")); !strings.Contains(out,
		"spiffe://"+kubeDomain+"/ns/countersign/sa/default") {
		t.Errorf("it shows %s", out)
	}
}
