//go:build integration

package mesh

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
	"countersign.io/countersign/internal/testing/manual"
)

// eastAndWest starts two empty clusters. The terminal of east has a context for each. West reaches the node ports
// 30444 and 30443 of east at farMembers and farGateway.
func eastAndWest(t *testing.T, domain string) (east, west *meshPlay) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 25*time.Minute)
	t.Cleanup(cancel)
	east, west = newMeshCluster(t, domain), newMeshCluster(t, "west.test")
	east.Ctx, west.Ctx = ctx, ctx
	east, west = east.in(t, "default"), west.in(t, "default")
	east.must(errors.Join(east.N.Forward(farAPI, west.N, node.Address+":443"),
		west.N.Forward(farMembers, east.N, node.Address+":30444"),
		west.N.Forward(farGateway, east.N, node.Address+":30443")))
	west.m.OK("kubectl config view --flatten | sed -E 's/^(.*(name|cluster|user|context): ).+/\\1west/' > " +
		east.m.Dir + "/west.kubeconfig")
	east.m.OK(`set -e; kubectl config set-cluster west --kubeconfig west.kubeconfig --server https://` + node.Beyond +
		":" + farAPI + ` --tls-server-name kubernetes.default.svc
		KUBECONFIG=$KUBECONFIG:west.kubeconfig kubectl config view --flatten > both
		KUBECONFIG=both kubectl config rename-context test east`)
	east.m.Env = append(east.m.Env, "KUBECONFIG=both")
	west.must(west.N.Build(ctx, west.Installed.Images()...))
	west.must(os.WriteFile(filepath.Join(east.m.Dir, "bin/image/values.yaml"), []byte(`
image: {registry: node.test, tag: it}
logFormat: text
members: {replicas: 1}
controller: {replicas: 1}
expose: {members: {nodePort: 30444}}
mesh: {proxy: {resources: {requests: {cpu: 10m}}}, gateway: {replicas: 1, service: {nodePort: 30443}}}
`), 0o644))
	return east, west
}

// guideClusters is eastAndWest with the images, examples and volumes that the guides need for three members.
func guideClusters(t *testing.T) (east, west *meshPlay) {
	t.Helper()
	east, west = eastAndWest(t, "example.org")
	east.m.OK("sed -i 's/^members:.*/members: {replicas: 3, antiAffinity: preferred}/' bin/image/values.yaml")

	images := shopImages(east)
	east.must(images[0].AddLinked("/bin", "/bin/cat"))
	examples, err := filepath.Abs("../examples")
	east.must(errors.Join(err, os.Symlink(examples, filepath.Join(east.m.Dir, "examples")),
		east.N.Build(east.Ctx, append(east.Installed.Images(), images...)...), east.N.Volumes(east.Ctx, 3),
		west.N.Build(west.Ctx, images...), west.N.Volumes(west.Ctx, 3)))
	return east, west
}

// typeOnClusters types a line of a guide into the terminal that has both contexts.
func typeOnClusters(t *testing.T, east *meshPlay, l manual.Line) {
	t.Helper()
	typeIt := func() error {
		out, faults, err := east.m.Run(strings.ReplaceAll(l.Text, "ca.example.org:8443", node.Beyond+":"+farMembers))
		if err == nil && l.Transcript && !l.Shows(out) {
			err = fmt.Errorf("the page shows other output:\n%s", l.Output)
		}
		if err != nil {
			return fmt.Errorf("%w: %s", err, faults)
		}
		return nil
	}

	if l.Transcript { // pods may still be starting, and changes take effect a moment later
		east.eventuallyWithin(5*time.Minute, l.Where(), typeIt)
	} else if err := typeIt(); err != nil {
		t.Fatalf("%s: the command failed: %v", l.Where(), err)
	}
}

// TestGuideOnTwoClusters types docs/install/joined-clusters.md as it stands.
func TestGuideOnTwoClusters(t *testing.T) {
	harness.Slow(t, "apt:python3")
	harness.TypesManual(t)
	east, west := guideClusters(t)

	const member = "kubectl -n countersign get pod countersign-0 -o jsonpath='{.metadata.uid} {..restartCount}'"
	var before string
	for _, l := range harness.DutyLines(t) {
		joins := strings.HasPrefix(l.Text, "countersign kube join")
		if joins {
			before = east.m.OK(member)
		}
		if strings.HasPrefix(l.Text, "countersign mesh export") { // no load balancer: see docs/access/mesh-recipes.md
			east.m.OK("kubectl --context east annotate -n countersign service countersign-gateway " +
				"countersign.io/gateway-address=" + node.Beyond + ":" + farGateway)
		}
		typeOnClusters(t, east, l)
		if joins && east.m.OK(member) != before {
			t.Errorf("%s: the member has restarted", l.Where())
		}
	}
	if left := west.m.OK("kubectl get namespaces,clusterroles,clusterrolebindings,csidrivers," +
		"mutatingwebhookconfigurations,validatingadmissionpolicies -o name"); strings.Contains(left, "countersign") {
		t.Errorf("after leaving, west has:\n%s", left)
	}
	if list := east.countersign("kube", "list"); strings.Contains(list, "west") {
		t.Errorf("after leaving, the members have:\n%s", list)
	}
}
