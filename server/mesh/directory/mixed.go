package directory

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// This file is about Services that have pods with a proxy and pods without one, as during a rollout into the mesh or
// out of it. It needs the read lock.

// isReady reports whether a backend is among the first choice for new connections. One that terminates but still serves
// gets them only if no other is ready.
func (b backend) isReady() bool {
	if b.to.Addr().IsValid() {
		return b.ready
	}
	return !b.idle && !b.pod.terminating
}

// reachesProxy reports whether the Service sends new connections to a pod with a proxy.
func (t tally) reachesProxy() bool {
	return t.capturedReady > 0 || (t.capturedServing > 0 && t.plainReady == 0)
}

// proxiesBehind returns the addresses at which a caller of a cluster IP finds the Service's proxies. The cluster IP
// itself would lead some of its handshakes to the pods without one.
func proxiesBehind(clusterIP netip.Addr, backends []backend) []string {
	var ready, serving []string
	for _, b := range backends {
		if b.idle || !b.captured() || len(b.pod.ids) == 0 {
			continue
		}
		for _, addr := range b.pod.addrs {
			isListed := addr == b.to.Addr() || !b.to.Addr().IsValid()
			if !isListed || addr.Is4() != clusterIP.Is4() {
				continue
			}
			target := netip.AddrPortFrom(addr, b.to.Port()).String()
			serving = append(serving, target)
			if b.isReady() {
				ready = append(ready, target)
			}
		}
	}

	if len(ready) == 0 {
		ready = serving
	}
	slices.Sort(ready)
	return firstOf(slices.Compact(ready), maxListed)
}

// examineMixed reports the Services of a strict namespace that have ready pods of both kinds. No caller can use both.
func (v *view) examineMixed(x *checks.Report, ns *namespace) {
	for _, name := range slices.Sorted(maps.Keys(ns.services)) {
		s := ns.services[name]
		if len(s.addrs) == 0 || s.imports != nil {
			continue // the callers of a headless Service dial each pod in the way that it needs
		}
		i := slices.IndexFunc(s.ports, func(port servicePort) bool {
			t := tallyOf(v.backends(s, port))
			return t.capturedReady > 0 && t.plainReady > 0
		})
		if i < 0 {
			continue
		}

		effect := "Callers in the mesh use only the pods with a proxy, and calls from outside the mesh fail there"
		if s.pinsCallers {
			effect = "Because of its sessionAffinity or internalTrafficPolicy, calls from the mesh fail if they " +
				"reach a pod without a proxy. Calls from outside the mesh fail at the others"
		}
		where := "Service " + s.String() + " of Kubernetes cluster " + v.cluster
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.KubeCluster(v.cluster).Called(where),
			Problem: fmt.Sprintf("the namespace is in strict mode, but port %d of the Service leads both to pods "+
				"with a proxy and to pods without one. %s", s.ports[i].number, effect),
			Remedy: "finish or undo the rollout. If the pods without a proxy must stay, give them their own " +
				"Service, or remove their annotation " + mesh.AnnotationInject,
			Command: "countersign mesh status " + shellword.Quote(s.Namespace) + " --cluster " +
				shellword.Quote(v.cluster),
		})
	}
}
