//go:build integration

package mesh

import (
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// The ports of node.Beyond at which one cluster reaches parts of another.
const (
	farGateway = "9443"
	farMembers = "8443"
	farBundle  = "8444"
	farAPI     = "6443"
)

// gatewayValues turn the gateway on, behind a NodePort.
func gatewayValues(more ...string) []string {
	return append(more, "mesh.gateway.enabled=true", "mesh.gateway.replicas=1", "mesh.gateway.service.type=NodePort",
		"mesh.gateway.service.nodePort=30443")
}

// TestMeshFederated connects two clusters that have a trust domain each. Their pods have the same addresses.
func TestMeshFederated(t *testing.T) {
	harness.Slow(t)
	east, west := newMeshCluster(t, "east.test"), newMeshCluster(t, "west.test")
	public := "members.config={public: {listen: '0.0.0.0:8444', url: 'https://" + node.Beyond + ":" + farBundle + "'}}"
	east.installMesh(gatewayValues(public)...)
	west.installMesh(public)
	entries := map[*meshPlay]string{}
	for _, pair := range [][2]*meshPlay{{east, west}, {west, east}} {
		near, far := pair[0], pair[1]
		near.must(near.N.Forward(farBundle, far.N, far.memberAddress()+":8444"))
		invite := strings.TrimSpace(far.countersign("federation", "invite"))
		near.countersign("federation", "accept", "--no-token", invite)
		var entry struct{ ID string }
		harness.ParseJSON(t, near.countersign("entry", "create", "-o", "json", "-s", "k8s:ns:shop",
			"--federates-with", far.Installed.TrustDomain,
			"--id", "spiffe://"+near.Installed.TrustDomain+"/ns/shop/sa/{k8s:sa}"), &entry)
		entries[near] = entry.ID
	}
	callAcross(west, east, east, "shop", "spiffe://west.test", "spiffe://east.test")
	importPlay{
		near: west, far: east, nearMembers: west, farMembers: east, from: "east.test/main",
		nearPrefix: "spiffe://west.test", farPrefix: "spiffe://east.test",
	}.run("shop").stopFederating(entries[east])
}

// TestMeshOneTrustDomain connects the members' cluster and one that has only agents and the controller, both ways.
func TestMeshOneTrustDomain(t *testing.T) {
	harness.Slow(t)
	hub, edge := newMeshCluster(t, harness.KubeDomain), newMeshCluster(t, "edge.test")
	hub.must(hub.N.Forward(farAPI, edge.N, node.Address+":443"))
	kubeconfig := filepath.Join(t.TempDir(), "kubeconfig")
	edge.m.OK("kubectl config view --flatten > " + kubeconfig + " && kubectl config set-cluster test --kubeconfig " +
		kubeconfig + " --server https://" + node.Beyond + ":" + farAPI + " --tls-server-name kubernetes.default.svc")
	hub.m.OK("kubectl create namespace countersign")
	hub.m.OK("kubectl create secret generic -n countersign edge --from-file " + kubeconfig)
	hub.installMesh(gatewayValues("members.volumes=[{name: edge, secret: {secretName: edge}}]",
		"members.volumeMounts=[{name: edge, mountPath: /edge}]")...)
	hub.countersign("kube", "add", "edge", "--issuer", "https://kubernetes.edge.test", "--token-review",
		"--kubeconfig", "/edge/kubeconfig", "--default-id", "/edge/ns/{k8s:ns}/sa/{k8s:sa}",
		"--agent-account", "countersign/countersign-agent")
	hub.countersign("entry", "create", "-s", "k8s:cluster:edge", "-s", "k8s:ns:countersign",
		"-s", "k8s:sa:countersign-controller", "--id", "spiffe://"+harness.KubeDomain+"/edge/controller",
		"--admin-role", "operator")
	var bundle struct {
		CAPin string `json:"ca_pin"`
	}
	harness.ParseJSON(t, hub.countersign("bundle", "show", "-o", "json"), &bundle)

	edge.must(edge.N.Forward(farMembers, hub.N, hub.memberAddress()+":8443"))
	edge.Installed.TrustDomain = harness.KubeDomain
	edge.Installed.Set = append(edge.Installed.Set, gatewayValues("cluster=edge", "members.enabled=false",
		"controller.enabled=true", "controller.replicas=1", "agent.servers=['"+node.Beyond+":"+farMembers+"']",
		"agent.caPin="+bundle.CAPin)...)
	edge.must(edge.N.Build(edge.Ctx, edge.Installed.Images()...))
	edge.Install()
	edge.awaitWebhook()

	const domain = "spiffe://" + harness.KubeDomain
	t.Run("to_hub", func(t *testing.T) {
		callAcross(edge.in(t, ""), hub.in(t, ""), hub.in(t, ""), "shop", domain+"/edge", domain)
	})
	t.Run("to_edge", func(t *testing.T) {
		callAcross(hub.in(t, ""), edge.in(t, ""), hub.in(t, ""), "branch", domain, domain+"/edge")
		importPlay{
			near: hub.in(t, ""), far: edge, nearMembers: hub, farMembers: hub, from: "edge",
			nearPrefix: domain, farPrefix: domain + "/edge",
		}.run("branch")
	})
}

func (p *meshPlay) memberAddress() string {
	p.T.Helper()
	return p.in(p.T, "countersign").Get("countersign-0").Status.PodIP
}

// callAcross has a client in one cluster call nginx and NATS in another, whose rules the given members keep. The IDs of
// the two clusters' pods begin with the prefixes.
func callAcross(near, far, members *meshPlay, ns, nearPrefix, farPrefix string) {
	near, far, members = near.namespace(ns, "strict"), far.namespace(ns, "strict"), members.in(members.T, ns)
	account := "/ns/" + ns + "/sa/"
	caller, server := nearPrefix+account+"client", func(name string) string { return farPrefix + account + name }
	near.must(near.N.Forward(farGateway, far.N, node.Address+":30443"))
	_, err := far.N.WaitReady(far.Ctx, "countersign", "app.kubernetes.io/name=countersign-gateway", 1)
	far.must(err)
	far.deploy(far.webApp("web", 2), natsApp())
	importAs := func(name, service, port, id string) {
		near.m.OK("countersign mesh import " + service + "." + ns + " --gateway " + node.Beyond + ":" + farGateway +
			" --port " + port + " --id " + id + " --as " + name + "." + ns + " | kubectl apply -f -")
	}
	importAs("far-web", "web", "80", server("web"))
	importAs("far-nats", "nats", "4222", server("nats"))
	importAs("mistaken", "web", "80", server("nats"))
	near.deploy(clientApp("client", "", "load", "http://far-web."+ns+"/", "visit", "far-nats."+ns+":4222"),
		clientApp("stranger", ""))
	far.ready("web", 2)
	far.ready("nats", 1)
	client, stranger := near.ready("client", 1), near.ready("stranger", 1)
	web, nats := byHTTP("far-web."+ns), byNATS("far-nats."+ns+":4222")

	// A rule exports nothing.
	allow := members.rule(caller, server("web"), "--allow", "--port", "8080")
	members.rule(caller, server("nats"), "--allow")
	client.refusedSoon(web)
	far.m.OK("countersign mesh export web." + ns + " | kubectl apply -f -")
	client.onTheWire(false, web)
	var word string
	if far.tapped(func() { word = client.reaches(web) }).Saw(word) {
		far.T.Error("the call can be read behind the gateway")
	}
	client.refused(nats)

	// An export allows nothing, and an import accepts only the names that it lists.
	stranger.refused(web)
	client.refused(byHTTP("mistaken." + ns))
	members.statusShows("the denial at the destination", func(n meshNamespace) bool {
		return hasCall(n.Denied, "stranger", ns+"/web", 8080)
	})

	unharmed("a rolled Deployment behind the gateway", func() {
		far.restart("deployment/web")
		far.ready("web", 2)
	}, client.follow("load"))

	unharmed("a pod without a proxy that is never ready", func() {
		far.Apply(strings.ReplaceAll(meshApp{
			name: "migrate", annotations: `countersign.io/inject: "false"`,
			containers: []string{container("main", toolsImage,
				"readinessProbe: {tcpSocket: {port: 1}}, ports: [{name: http, containerPort: 8080}]", "/pod", "pause")},
		}.manifest(ns), "app: migrate", "app: web"))
		far.eventually("the pod is an endpoint", func() error {
			_, _, err := far.m.Run("kubectl get endpointslices -o yaml -n " + ns + " | grep 'name: migrate'")
			return err
		})
		client.onTheWire(false, web)
	}, client.follow("load"))
	far.m.OK("kubectl delete pod migrate -n " + ns)

	// Open connections end with the rule, and with the export.
	export := "countersign mesh export nats." + ns + " --port 4222 | kubectl "
	far.m.OK(export + "apply -f -")
	client.onTheWire(false, nats)
	visit := client.follow("visit")
	saw := connected(visit)
	deny := members.rule(caller, server("nats"), "--deny")
	visit.Next("cut", saw)
	members.countersign("intention", "delete", deny)
	saw = connected(visit)
	far.m.OK(export + "delete -f -")
	visit.Next("cut", saw)
	client.refused(nats)
	members.countersign("intention", "delete", allow)
	client.refusedSoon(web)
}
