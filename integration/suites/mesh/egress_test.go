//go:build integration

package mesh

import (
	"context"
	"net"
	"syscall"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
)

// TestEgressLabel has what TestGuideToStrict leaves out: calls that do not go to a cluster IP, a destination that joins
// the mesh later, and an agent that hangs.
func TestEgressLabel(t *testing.T) {
	harness.Slow(t)
	p := newMeshCluster(t, "example.org")
	ctx, cancel := context.WithTimeout(context.Background(), 25*time.Minute)
	t.Cleanup(cancel)
	p.Ctx, p.m.Ctx = ctx, ctx
	p.installMesh()
	p.sideBySide(map[string]func(*meshPlay){
		"load_balancer": callThroughLoadBalancer, "headless": callHeadlessService, "joining": callJoiningService,
		"pool": holdThroughLoadBalancer,
	})
	egressWithoutAgent(p.namespace("depot", "strict"))
}

// egressWithoutAgent calls a new address on the port of a listed name. With restricted egress, that needs a member.
func egressWithoutAgent(p *meshPlay) {
	p.permitEgress()
	address, app := p.serveBeyond(), clientApp("client", "")
	_, port, err := net.SplitHostPort(address)
	p.must(err)
	app.annotations = `countersign.io/outside-hosts: "store.depot.svc.cluster.local:` + port + `"`
	p.deploy(app)
	client := p.ready("client", 1)

	agents, err := p.N.WaitReady(p.Ctx, "countersign", "app.kubernetes.io/name=countersign-agent", 1)
	p.must(err)
	signal := func(s syscall.Signal) { p.must(p.N.Signal(p.Ctx, &agents[0], agents[0].Spec.Containers[0].Name, s)) }
	signal(syscall.SIGSTOP)
	defer signal(syscall.SIGCONT)
	if _, err := client.try(byHTTP(address)); err != nil {
		p.T.Errorf("a call to the outside failed while the agent hung: %v", err)
	}
}
