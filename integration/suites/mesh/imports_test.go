//go:build integration

package mesh

import (
	"fmt"
	"strings"

	"countersign.io/countersign/integration/node"
)

// importPlay is one direction between two clusters, after callAcross has run in the namespace.
type importPlay struct {
	near, far               *meshPlay
	nearMembers, farMembers *meshPlay
	from                    string // the far cluster, as an import names it
	nearPrefix, farPrefix   string // of the pods' IDs
}

// wantFault waits until mesh status and check both say this of an import, or with "" nothing.
func (p importPlay) wantFault(name, want string) {
	m := p.nearMembers
	m.T.Helper()
	m.statusShows(fmt.Sprintf("the fault %q of %s", want, name), func(n meshNamespace) bool {
		for _, s := range n.Services {
			if s.Name == name && s.ImportedFrom != "" {
				return strings.Contains(s.Fault, want) && (want != "" || s.Fault == "")
			}
		}
		return false
	})
	m.eventually("check agrees", func() error {
		out, err := m.Admin(m.Ctx, "check", "-o", "json")
		out += fmt.Sprint(err) // warnings change its exit code
		named := strings.Contains(out, "import "+name+"."+m.NS+" in")
		if named != (want != "") || !strings.Contains(out, want) {
			return fmt.Errorf("it says %s", out)
		}
		return nil
	})
}

func (p importPlay) importAs(name, remote, flags string) {
	ns := p.near.NS
	p.near.m.OK("countersign mesh import " + remote + "." + ns + " " + flags + " --as " + name + "." + ns +
		" | kubectl apply -f -")
}

// run imports by name, and changes everything about the export that an import written by hand would have to copy.
func (p importPlay) run(ns string) importPlay {
	t := p.near.T
	p.near, p.far = p.near.in(t, ns), p.far.in(t, ns)
	p.nearMembers, p.farMembers = p.nearMembers.in(t, ns), p.farMembers.in(t, ns)
	far, client := p.far, p.near.ready("client", 1)
	kubectl := func(args string) { t.Helper(); far.m.OK("kubectl -n " + ns + " " + args) }
	export := func(name, verb string) {
		t.Helper()
		far.m.OK("countersign mesh export " + name + "." + ns + " | kubectl " + verb + " -f -")
	}
	gatewayAt := func(port string) {
		t.Helper()
		far.m.OK("kubectl annotate --overwrite -n countersign service countersign-gateway " +
			"countersign.io/gateway-address=" + node.Beyond + ":" + port)
	}
	nats := func(name, port string) call { return byNATS(name + "." + ns + ":" + port) }
	p.farMembers.rule(p.nearPrefix+"/ns/"+ns+"/sa/client", p.farPrefix+"/ns/"+ns+"/*", "--allow")
	queue := natsApp()
	queue.name, queue.kind, queue.service = "queue", "StatefulSet", "clusterIP: None, ports: [{port: 4222}]"
	far.deploy(queue)

	// The import comes first.
	p.importAs("named", "nats", "--from "+p.from)
	p.wantFault("named", "exports no Service")
	export("nats", "apply")
	p.wantFault("named", "has no gateway with an address")
	gatewayAt(farGateway)
	client.onTheWire(false, nats("named", "4222"))
	p.wantFault("named", "")

	kubectl(`patch service nats --type json -p '[{"op": "replace", "path": "/spec/ports/0/port", "value": 4333}]'`)
	p.nearMembers.statusShows("the calls to the old port", func(n meshNamespace) bool {
		return client.refusal(nats("named", "4222")) == nil &&
			strings.Contains(fmt.Sprint(n.Services), "this port of the import is not available")
	})
	p.wantFault("named", "this port of the import is not available")
	client.reaches(nats("named", "4333"))
	p.wantFault("named", "")

	kubectl("set serviceaccount deployment/nats web")
	kubectl("rollout status --timeout=3m deployment/nats")
	far.ready("nats", 1)
	client.reaches(nats("named", "4333"))

	gatewayAt("9")
	client.refusedSoon(nats("named", "4333"))
	p.wantFault("named", "the gateway cannot be reached")
	gatewayAt(farGateway)
	client.reaches(nats("named", "4333"))
	p.wantFault("named", "")

	export("nats", "delete")
	client.refusedSoon(nats("named", "4333"))
	export("nats", "apply")
	client.reaches(nats("named", "4333"))

	// Each pod of a StatefulSet has its own name, which leads to no other pod.
	export("queue", "apply")
	export("queue-0", "apply") // a mistake, which must not hide the pod
	p.importAs("first", "queue-0", "--from "+p.from)
	p.importAs("second", "queue-1", "--from "+p.from)
	far.ready("queue", 1)
	client.reaches(nats("first", "4222"))
	client.refusedSoon(nats("second", "4222"))
	kubectl("scale statefulset/queue --replicas 2")
	far.ready("queue", 2)
	client.reaches(nats("second", "4222"))

	// Only its calls show that an import written by hand is dead.
	byHand := " --port 4222 --id " + p.farPrefix + "/ns/" + ns + "/sa/queue --gateway " + node.Beyond + ":"
	p.importAs("deadgw", "queue", byHand+"9")
	p.importAs("nosuch", "nosuch", byHand+farGateway)
	p.wantFault("deadgw", "")
	client.refusedSoon(nats("deadgw", "4222"))
	client.refusedSoon(nats("nosuch", "4222"))
	p.wantFault("deadgw", "the gateway cannot be reached")
	p.wantFault("nosuch", "the gateway does not forward the calls")
	return p
}

// stopFederating deletes the entry by which the far pods federate. They keep their IDs, as the default ones.
func (p importPlay) stopFederating(entry string) {
	partner := strings.TrimPrefix(p.nearPrefix, "spiffe://")
	p.farMembers.countersign("entry", "delete", entry)
	p.wantFault("named", "do not federate with "+partner)
	account := "/ns/" + p.near.NS + "/sa/"
	out := p.farMembers.countersign("intention", "explain", "--from", p.nearPrefix+account+"client",
		"--to", p.farPrefix+account+"web")
	if !strings.Contains(out, "does not federate with "+partner) {
		p.near.T.Errorf("intention explain says %s", out)
	}
}
