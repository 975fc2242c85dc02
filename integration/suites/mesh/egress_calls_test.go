//go:build integration

package mesh

import (
	"fmt"
	"strings"
	"time"

	"countersign.io/countersign/integration/node"
)

func (p *meshPlay) permitEgress() {
	p.T.Helper()
	p.m.OK("kubectl label namespace " + p.NS + " countersign.io/egress=permissive")
}

// steadyClient opens a new connection to the address each second.
func steadyClient(name, address string) meshApp {
	app := clientApp(name, "Deployment")
	app.containers = append(app.containers, container("calls", toolsImage, "", "/curl", "-sS", "-m", "10",
		"--rate", "1/s", "-H", "Connection: close", "http://"+address+"/[1-9999]"))
	return app
}

// callThroughLoadBalancer has a pod that calls its own namespace by a load balancer's address, and thus in plaintext.
func callThroughLoadBalancer(p *meshPlay) {
	const balancer = node.Beyond // kube-proxy leads port 80 of this address to the Service's pods.
	portal := p.namespace("portal", "permissive")
	portal.allowAll()
	login := portal.webApp("login", 1)
	login.service += ", type: LoadBalancer, externalTrafficPolicy: Local"
	portal.deploy(login)
	p.m.OK("kubectl patch -n portal service login --subresource=status -p " +
		"'status: {loadBalancer: {ingress: [{ip: " + balancer + "}]}}'")
	portal.ready("login", 1)
	portal.deploy(steadyClient("around", balancer))
	portal.ready("around", 1).reaches(byHTTP(balancer))

	namesTheCall := func(n meshNamespace) bool {
		if n.Steps.MutualTLS.Verdict == "ready" {
			p.T.Fatalf("the first step is ready, although strict mode would deny these calls: %+v", n.Plain)
		}
		return strings.Contains(fmt.Sprint(n.Steps.MutualTLS.Obstacles), "load balancer")
	}
	portal.statusShowsWithin(2*recordsDelay, "the call through the load balancer", namesTheCall)
	portal.restart("deployment/around")
	portal.statusShowsWithin(2*recordsDelay, "that a restart is no cure", namesTheCall)

	portal.permitEgress()
	portal.label("strict")
	portal.ready("around", 1).refusedSoon(byHTTP(balancer))
	portal.statusShows("that the denials go on", namesTheCall)
}

// holdThroughLoadBalancer has a pod that connects once, as it starts, and through a load balancer.
func holdThroughLoadBalancer(p *meshPlay) {
	bus := p.namespace("bus", "permissive")
	bus.allowAll()
	nats := natsApp()
	nats.service += ", type: LoadBalancer, externalTrafficPolicy: Local"
	bus.deploy(nats)
	p.m.OK("kubectl patch -n bus service nats --subresource=status -p " +
		"'status: {loadBalancer: {ingress: [{ip: " + node.Beyond + "}]}}'")
	bus.ready("nats", 1)
	bus.deploy(clientApp("pool", "Deployment", "visit", node.Beyond+":4222"))
	connected(bus.ready("pool", 1).follow("visit"))

	bus.statusShowsWithin(2*recordsDelay, "that the pool may dial a load balancer", func(n meshNamespace) bool {
		step := n.Steps.MutualTLS
		if step.Verdict == "ready" {
			p.T.Fatalf("the first step is ready, although strict mode would deny these calls: %+v", n.Plain)
		}
		return strings.Contains(fmt.Sprint(n.Doubts, step.Obstacles), "load balancer")
	})

	bus.deploy(clientApp("pool", "Deployment", "visit", "nats.bus:4222"))
	bus.statusShowsWithin(2*recordsDelay, "that the Service's name is the cure", func(n meshNamespace) bool {
		return n.Steps.MutualTLS.Verdict == "ready"
	})
}

// callHeadlessService has two workloads with one ID, which call a pod in a namespace without the mesh.
func callHeadlessService(p *meshPlay) {
	const address, annotation = "queue-0.queue.brokers:8080", `countersign.io/outside: "queue.brokers:8080"`
	brokers, orders := p.namespace("brokers", ""), p.namespace("orders", "strict")
	orders.permitEgress()
	queue := brokers.webApp("queue", 1)
	queue.kind, queue.service = "StatefulSet", "clusterIP: None, ports: [{port: 8080}]"
	brokers.deploy(queue)
	brokers.ready("queue", 1)
	web, worker := steadyClient("web", address), steadyClient("worker", address)
	worker.account = web.name
	orders.deploy(web, worker)

	for i, app := range []string{"web", "worker"} {
		orders.ready(app, 1)
		orders.statusShows("the annotation for "+app, func(n meshNamespace) bool {
			return strings.Count(fmt.Sprint(n.Steps.Egress.Obstacles), annotation) == 2-i
		})
		orders.annotate(app, annotation)
	}
	orders.statusShowsWithin(2*recordsDelay, "that the second step is ready", func(n meshNamespace) bool {
		return n.Steps.Egress.Verdict == "ready"
	})

	p.m.OK("kubectl label namespace orders countersign.io/egress-")
	pod := orders.ready("worker", 1)
	pod.refusedSoon(byHTTP(p.serveBeyond()))
	pod.reaches(byHTTP(address))
}

// callJoiningService has a strict caller whose plaintext connection is open when its Service switches to mutual TLS.
func callJoiningService(p *meshPlay) {
	const address = "nats.second:4222"
	first, second := p.namespace("first", "strict"), p.namespace("second", "")
	first.permitEgress()
	second.deploy(natsApp())
	old := second.ready("nats", 1)
	first.deploy(clientApp("client", "", "visit", address))
	client := first.ready("client", 1)
	visits := client.follow("visit")
	seen := connected(visits)

	second.allowAll()
	second.label("permissive")
	p.m.OK("kubectl scale -n second deployment/nats --replicas=2")
	second.ready("nats", 2)

	// The old pod leaves the Service but keeps running, so only the caller's proxy can close the connection.
	joined := time.Now()
	p.m.OK("kubectl label -n second pod " + old.Name + " app-")
	visits.Next("cut", seen)
	if lasted := time.Since(joined); lasted < time.Minute {
		p.T.Errorf("the open connection was closed after %v, want at least a minute", lasted)
	}
	client.onTheWire(false, byNATS(address))
}
