//go:build integration

package mesh

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// TestManualOnTwoClusters adds a kube cluster in both documented ways, and then calls a database across the two. The
// members' cluster is the context east, and the other is both edge and west.
func TestManualOnTwoClusters(t *testing.T) {
	harness.Slow(t)
	harness.TypesManual(t)
	hub, edge := newMeshCluster(t, harness.KubeDomain), newMeshCluster(t, "edge.test")
	m := hub.m
	hub.must(hub.N.Forward(farAPI, edge.N, node.Address+":443"))
	edge.m.OK("kubectl config view --flatten | sed -E 's/^(.*(name|cluster|user|context): ).+/\\1edge/' > " +
		m.Dir + "/edge.kubeconfig")
	m.OK(`set -e; kubectl config set-cluster edge --kubeconfig edge.kubeconfig --server https://` + node.Beyond + ":" +
		farAPI + ` --tls-server-name kubernetes.default.svc
		KUBECONFIG=$KUBECONFIG:edge.kubeconfig kubectl config view --flatten > both
		export KUBECONFIG=both
		kubectl config set-context west --cluster edge --user edge
		kubectl config rename-context test east
		kubectl create namespace countersign
		kubectl --context edge get --raw /openid/v1/jwks > copy.jwks
		kubectl create secret generic -n countersign edge --from-file edge.kubeconfig --from-file copy.jwks`)
	m.Env = append(m.Env, "KUBECONFIG=both")
	hub.installMesh(gatewayValues("members.volumes=[{name: edge, secret: {secretName: edge}}]",
		"members.volumeMounts=[{name: edge, mountPath: /edge}]")...)
	var bundle struct {
		CAPin string `json:"ca_pin"`
	}
	harness.ParseJSON(t, hub.countersign("bundle", "show", "-o", "json"), &bundle)
	for _, port := range []string{farMembers, farBundle} {
		edge.must(edge.N.Forward(port, hub.N, hub.memberAddress()+":8443"))
	}
	edge.must(edge.N.Forward(farGateway, hub.N, node.Address+":30443"))
	edge.must(edge.N.Build(edge.Ctx, edge.Installed.Images()...))

	here := strings.NewReplacer("https://edge.example.org", "https://kubernetes.edge.test",
		"ca-1.example.org:8443", node.Beyond+":"+farMembers, "ca-2.example.org:8443", node.Beyond+":"+farBundle,
		"east.example.org:8443", node.Beyond+":"+farGateway, "example.org", harness.KubeDomain,
		"sha256:...", bundle.CAPin, "/etc/countersign", "/edge")
	// The commands for the members run in a member's pod, which has a copy of the file of keys.
	const inPod = `countersign() { case $1 in install|mesh) command countersign "$@";; *) ` +
		`kubectl exec -n countersign countersign-0 -- /countersign "${@/#edge.jwks//edge/copy.jwks}";; esac; }; `
	lines := harness.DutyLines(t)
	under := func(heading string) (last string) {
		t.Helper()
		for _, l := range lines {
			if l.Heading != heading {
				continue
			}
			hub.eventually(l.Where(), func() error { // the last line needs a running pod
				last = inPod + here.Replace(l.Text)
				if _, faults, err := m.Run(last); err != nil {
					return fmt.Errorf("%w: %s", err, faults)
				}
				return nil
			})
		}
		return last
	}
	const agents = "kubectl rollout status -n countersign daemonset/countersign-agent --timeout=3m"

	under("Add a kube cluster")
	m.OK("cmp edge.jwks copy.jwks")
	edge.m.OK(agents)
	m.OK(inPod + "countersign agent list | grep edge")

	// The page's second way is for a cluster that is not registered yet.
	edge.m.OK("kubectl delete -n countersign daemonset/countersign-agent --cascade=foreground")
	hub.countersign("kube", "delete", "edge")
	hub.must(os.WriteFile(filepath.Join(m.Dir, "bin/image/values.yaml"),
		[]byte("image: {registry: node.test, tag: it}\nmesh: {enabled: true}\ncontroller: {replicas: 1}\n"), 0o644))
	logs := under("Resources in a cluster without members")
	edge.m.OK(agents)
	hub.eventually("the controller works", func() error {
		if out, _, _ := m.Run(logs); !strings.Contains(out, "this controller works now") {
			return fmt.Errorf("it logs %s", out)
		}
		return nil
	})
	edge.awaitWebhook()

	east, west := hub.namespace("shop", "strict"), edge.namespace("shop", "strict")
	east.deploy(postgresApp())
	east.allowAll()
	m.OK("kubectl --context east annotate -n countersign service countersign-gateway " +
		"countersign.io/gateway-address=" + node.Beyond + ":" + farGateway)
	under("Across clusters")
	west.deploy(clientApp("client", ""))
	east.ready("db", 1)
	west.ready("client", 1).reaches(bySQL("db.shop"))
}
