//go:build integration

package mesh

import (
	"fmt"
	"net"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

func TestStrictPodsReachAHeadlessServiceOnTheHost(t *testing.T) {
	harness.Slow(t)
	p := newMeshCluster(t, harness.KubeDomain)
	p.installMesh()
	p.Apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: data}\n") // a restricted one forbids hostNetwork
	data, bakery := p.in(t, "data"), p.namespace("bakery", "strict")
	store, plain := data.webApp("store", 1), data.webApp("plain", 1)
	store.spec += ", hostNetwork: true"
	store.service = "clusterIP: None, ports: [{port: 80, targetPort: http}]"
	plain.service = store.service
	data.deploy(store, plain)
	annotated := clientApp("annotated", "")
	annotated.annotations = `countersign.io/outside: "store.data"`
	bakery.deploy(annotated, clientApp("ruled", ""))
	data.ready("plain", 1)
	host := data.ready("store", 1)
	byAnnotation, byRule := bakery.ready("annotated", 1), bakery.ready("ruled", 1)
	callStore := byHTTP("store.data:8080")
	byAnnotation.reaches(callStore)

	outside := "spiffe://" + harness.KubeDomain + "/countersign/outside/data/"
	p.rule(bakery.id("ruled"), outside+"*", "--allow")
	byRule.reaches(byHTTP("plain.data:8080"))
	byRule.refused(callStore)
	p.rule(bakery.id("ruled"), outside+"store", "--allow")
	byRule.reaches(callStore)

	beyond := p.serveBeyond()
	address, port, err := net.SplitHostPort(beyond)
	p.must(err)
	p.Apply(fmt.Sprintf(`
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: forged, namespace: data, labels: {kubernetes.io/service-name: store}}
addressType: IPv4
ports: [{name: "", port: %s}]
endpoints: [{addresses: [%s], targetRef: {kind: Pod, namespace: data, name: %s}}]
`, port, address, host.Name))
	p.rule(bakery.id("annotated"), outside+"*", "--deny")
	byAnnotation.refusedSoon(byHTTP(net.JoinHostPort(host.Status.PodIP, "8080")))
	byRule.refused(byHTTP(beyond))
}
