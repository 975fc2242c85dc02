//go:build integration

package kube

import (
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// TestStageScale scales from three members to one and straight back. The departing members leave the cluster first, so
// that the remaining one has a quorum, and they join anew with the volumes that they had. A pod's identity outlives it.
func TestStageScale(t *testing.T) {
	p := onStage(t)
	p.Account("web")
	r := p.Follow("web", "web", "")
	first := r.Identity()
	count := func(want int) {
		t.Helper()
		out, err := p.Admin(p.Ctx, "cluster", "members", "-o", "json")
		if err != nil || strings.Count(out, `"id"`) != want {
			t.Errorf("want %d members: %v: %s", want, err, out)
		}
	}
	p.Install("--set", "members.replicas=1")
	rolled(p, "from 3 members to 1")
	count(1)
	if out, err := p.Admin(p.Ctx, "entry", "create", "-s", "k8s:ns:none",
		"--id", "spiffe://"+harness.KubeDomain+"/scaled"); err != nil {
		t.Errorf("the one that stays decides nothing: %v: %s", err, out)
	}
	r.Until("a renewal", len(r.Seen()), func(g harness.Glimpse) bool {
		return g.Event == "svid" && g.Serial != first.Serial
	})
	p.Install()
	rolled(p, "back to 3")
	count(members)
}

// TestStageUninstall: a pod that has a volume cannot end once the agents are gone. The documented commands find such a
// pod beforehand, and release it afterwards without a member. Installed again, it is the same trust domain.
func TestStageUninstall(t *testing.T) {
	harness.Slow(t)
	harness.TypesManual(t)
	p := onStage(t)
	t.Cleanup(func() { // for the tests that follow
		p.Install()
		rolled(p, "installing it again")
		if out, err := p.Admin(p.Ctx, "bundle", "show", "-o", "json"); err != nil || !strings.Contains(out, p.Pin) {
			t.Errorf("it has another CA than before: %v: %s", err, out)
		}
	})
	p.Account("web")
	p.Follow("web", "web", "").Identity()
	m := p.Terminal()
	out, _, err := m.Run(documented(t, installGuide, "countersign uninstall kube --check"))
	if err == nil || !strings.Contains(out, p.NS+"/web") {
		t.Errorf("the check ends with %v, want a failure that names the pod:\n%s", err, out)
	}
	agent := agentPod(p)
	m.OK(documented(t, installGuide, "countersign uninstall kube | kubectl delete"))
	if err := p.N.WaitGone(p.Ctx, "/api/v1/namespaces/countersign/pods", agent); err != nil {
		t.Fatal(err)
	}
	m.OK("kubectl delete pod -n " + p.NS + " web --wait=false")
	if err := node.WaitFor(p.Ctx, p.N, "/api/v1/namespaces/"+p.NS+"/pods", "web", "its container has ended",
		func(o *corev1.Pod) bool {
			return len(o.Status.ContainerStatuses) == 1 && o.Status.ContainerStatuses[0].State.Terminated != nil
		}); err != nil {
		t.Fatal(err)
	}
	if _, _, err := m.Run("kubectl wait -n " + p.NS + " --for=delete pod/web --timeout=10s"); err == nil {
		t.Error("the pod ended without a driver: the documentation warns for nothing")
	}
	back := documented(t, installGuide,
		"countersign install kube --trust-domain example.org -f bin/image/values.yaml --set members.enabled=false")
	if _, faults, err := m.Run(strings.Replace(back, "example.org", harness.KubeDomain, 1)); err != nil {
		t.Fatal(faults)
	}
	m.OK("kubectl wait -n " + p.NS + " --for=delete pod/web --timeout=3m")
}

// agentPod is the agent's pod on the node.
func agentPod(p *harness.Play) string {
	p.T.Helper()
	pods, err := p.N.Pods(p.Ctx, "countersign", "app.kubernetes.io/name=countersign-agent")
	if err != nil || len(pods) != 1 {
		p.T.Fatalf("%d agents, %v", len(pods), err)
	}
	return pods[0].Name
}

// TestStageTried: the documented way to try an installation without Helm shows an SVID.
func TestStageTried(t *testing.T) {
	harness.TypesManual(t)
	p := onStage(t)
	m := p.Terminal()
	t.Cleanup(func() { m.OK("kubectl delete pod -n countersign countersign-test --ignore-not-found") })
	m.OK(strings.Replace(documented(t, installGuide,
		"countersign install kube --trust-domain example.org -f bin/image/values.yaml --test"),
		"example.org", harness.KubeDomain, 1))
	m.OK(documented(t, installGuide, "kubectl wait -n countersign --for=jsonpath"))
	if out := m.OK(documented(t, installGuide,
		"kubectl logs -n countersign countersign-test")); !strings.Contains(out,
		"spiffe://"+harness.KubeDomain+"/ns/countersign/sa/default") {
		t.Errorf("it shows %s", out)
	}
}
