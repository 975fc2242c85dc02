package directory

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	corev1 "k8s.io/api/core/v1"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/kernel"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/checks"
)

// agentsByName knows an agent for each ID of the form CLUSTER/NODE.
type agentsByName struct{ state.Reader }

func (agentsByName) Agent(id string) (*identity.Agent, bool) {
	cluster, node, ok := strings.Cut(id, "/")
	return &identity.Agent{ID: id, KubeCluster: cluster, KubeNode: node}, ok
}

func TestCheckNamesWhatKernelsLack(t *testing.T) {
	w := emptyWorld(t)
	cfg := *w.cfg
	cfg.MeshCluster = "main"
	cfg.KernelLacks = func() map[string]uint32 {
		reject, socket := uint32(kernel.Reject), uint32(kernel.SocketLookup)
		return map[string]uint32{
			"main/a": reject, "main/b": socket, "main/c": socket, "main/d": socket, "main/e": socket, "main/f": 1 << 31,
			"plain/a": reject, "plain/b": socket, "evicted": reject,
		}
	}
	s, report := New(cfg), &checks.Report{}
	s.cfg.State = agentsByName{s.cfg.State}
	s.Examine(t.Context(), report)
	want := []string{
		"error node a of kube cluster main: the kernel lacks nft_reject_inet, so mesh pods cannot start",
		"warning nodes b, c, d and 1 more of kube cluster main: the kernel lacks both nft_socket and",
		"warning node f of kube cluster main: the kernel lacks a feature that a newer agent uses",
		"notice node a of kube cluster plain: the kernel lacks nft_reject_inet",
	}
	if len(report.Findings) != len(want) {
		t.Fatalf("findings = %v, want %q", report.Findings, want)
	}
	for i, f := range report.Findings {
		if got := f.Severity + " " + f.Where + ": " + f.What; !strings.HasPrefix(got, want[i]) {
			t.Errorf("finding %d = %q, want %q", i, got, want[i])
		}
	}
}

func TestOutdatedProxiesAreNamed(t *testing.T) {
	on := func(node string) podEdit { return func(p *corev1.Pod) { p.Spec.NodeName = node } }
	synctest.Test(t, func(t *testing.T) {
		w := newTwoClusters(t, podOf("web-0", "10.1.0.1", on("a")), podOf("web-1", "10.1.0.2", on("b")),
			podOf("db-0", "10.1.0.3", on("a")), podOf("db-1", "10.1.0.4", on("c")))
		web := w.view.namespaces["shop"].pods["web-0"].ids
		s := w.s // Its goroutines have settled, so its configuration may change.
		s.cfg.State = agentsByName{s.cfg.State}
		s.cfg.Enforcements = func(context.Context) ([]livesvids.Enforcement, []string) {
			return []livesvids.Enforcement{
				{Agent: "main/a", OldProxies: web}, {Agent: "main/b"}, {Agent: "far/b", OldProxies: web},
			}, []string{"m2"}
		}
		l := &listStream{ctx: t.Context()}
		if err := s.ListMesh(&adminv1.ListMeshRequest{Cluster: "main", Outdated: true}, l); err != nil {
			t.Fatal(err)
		}
		var named []string
		for _, workload := range l.namespaces[0].Workloads {
			for _, o := range workload.Outdated {
				named = append(named, o.Pods...)
			}
		}
		if got, want := fmt.Sprint(named), "[web-0]"; got != want {
			t.Errorf("outdated pods = %s, want %s", got, want)
		}
		if len(l.gaps) != 1 || !strings.Contains(l.gaps[0], "member m2 did not report") {
			t.Errorf("gaps = %q, want one about m2", l.gaps)
		}
	})
}

func TestGatewayBesideTheMembers(t *testing.T) {
	w := newWorld(t, gatewayOf("members", "192.0.2.1"), gatewayOf("tenant", "192.0.2.66"))
	w.clusters = []identity.KubeCluster{{Name: w.cluster, AgentAccounts: []string{"agents/agent"}}}
	for home, want := range map[string]bool{w.cluster: true, "another": false} {
		w.cfg.HomeCluster, w.cfg.HomeNamespace = home, "members"
		got := w.gatewayService()
		if (got != nil) != want || (got != nil && got.Namespace != "members") {
			t.Errorf("with the members in kube cluster %s, the gateway is %v; want one: %t", home, got, want)
		}
	}
}
