//go:build integration

package mesh

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// TestEgressLabel has what TestGuideToStrict leaves out: calls that do not go to a cluster IP, a destination that joins
// the mesh later, an agent that hangs, and the programs of an older release.
func TestEgressLabel(t *testing.T) {
	harness.Slow(t)
	released := harness.BuildRelease(t, harness.SeventhCommit) // the last release that ignores the label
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
	egressWithRelease(p.namespace("aged", ""), released)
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

func egressWithRelease(p *meshPlay, programs string) {
	const image = "node.test/countersign-agent:released"
	p.must(p.N.Build(p.Ctx, node.Image{
		Name: image, Programs: []string{filepath.Join(programs, "countersign-agent")},
		Entrypoint: []string{"/countersign-agent"},
	}))
	blockedBy := func(reason string, pods int) {
		p.statusShows("that "+reason, func(n meshNamespace) bool {
			step := n.Steps.MutualTLS
			return step.Verdict == "blocked" && strings.Count(fmt.Sprint(step.Obstacles), reason) == pods
		})
	}

	// Once the namespace has the label, the webhook would replace the released proxy.
	p.m.OK(piped(clientApp("old", "").manifest(p.NS),
		filepath.Join(programs, "countersign")+" inject -f - --image "+image+" | kubectl apply -f -"))
	p.ready("old", 1)
	p.label("permissive")
	p.deploy(clientApp("current", ""))
	p.ready("current", 1)
	blockedBy("the pod's proxy runs 0.7.0", 1)

	p.m.OK("kubectl set image -n countersign daemonset/countersign-agent '*=" + image + "'")
	blockedBy("the agent on the pod's node runs 0.7.0", 2)
}
