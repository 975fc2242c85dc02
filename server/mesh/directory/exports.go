package directory

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// This file makes the catalog of a cluster's exports, from the answers that its gateway gets.

// catalogPause lets a burst of changes cost one catalog.
const catalogPause = 100 * time.Millisecond

// catalogs caches a view's catalog for each reader.
type catalogs struct {
	changed retry.Broadcast

	mu    sync.Mutex      // taken before the view's
	until <-chan struct{} // the change that outdates made
	made  map[string]*imports.Catalog
}

// AwaitExports returns a kube cluster's catalog as soon as its version is not have, or as it is when ctx ends. partner
// is the trust domain that will read it, which the caller has authenticated, or empty for this one. The error wraps
// identity.ErrNotFound if the cluster is not registered.
func (s *Service) AwaitExports(ctx context.Context, cluster, partner, have string) (*imports.Catalog, error) {
	l, release, err := s.use(cluster)
	if err != nil {
		return nil, err
	}
	defer release()
	for {
		catalog, changed := l.catalogFor(partner)
		if err := l.unusable(); err != nil {
			return nil, err
		}
		switch {
		case catalog != nil && (catalog.Version != have || ctx.Err() != nil):
			return catalog, nil
		case ctx.Err() != nil:
			return nil, fmt.Errorf("%w: the pods and Services of Kubernetes cluster %q are still being loaded",
				identity.ErrUnavailable, cluster)
		}
		select {
		case <-changed:
			retry.SleepOrWake(ctx, catalogPause, nil)
		case <-l.ctx.Done():
			return nil, context.Cause(l.ctx)
		case <-ctx.Done():
		}
	}
}

// catalogFor returns nil until the view is complete.
func (v *view) catalogFor(partner string) (_ *imports.Catalog, changed <-chan struct{}) {
	c := &v.catalogs
	c.mu.Lock()
	defer c.mu.Unlock()
	if changed = c.changed.Changed(); changed != c.until {
		c.until, c.made = changed, map[string]*imports.Catalog{}
	}
	if c.made[partner] == nil {
		catalog := v.makeCatalog()
		if catalog == nil {
			return nil, changed
		}
		if partner != "" {
			v.withholdUnfederated(catalog, partner)
		}
		catalog.SetVersion()
		c.made[partner] = catalog
	}
	return c.made[partner], changed
}

// examineGateway reports a gateway whose address is mistyped. Other clusters learn only that it has none.
func (v *view) examineGateway(x *checks.Report) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	if s := v.gatewayService(); s != nil && s.fault != "" {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.KubeCluster(v.cluster).Part(fmt.Sprintf("gateway %s in", s.Service)),
			Problem:  s.fault,
			Remedy: "correct the annotation. Until then, other clusters cannot discover this gateway's address for " +
				"their imports",
		})
	}
}

// makeCatalog takes the oldest exports first, and pods after all Services, so that a newcomer cannot crowd them out.
func (v *view) makeCatalog() *imports.Catalog {
	v.mu.RLock()
	defer v.mu.RUnlock()
	if !v.complete() {
		return nil
	}
	c := &imports.Catalog{Exports: map[string][]imports.Port{}, Stale: v.stale()}
	if s := v.gatewayService(); s != nil {
		c.Gateways = s.gatewayAt
	}
	room := imports.MaxBytes - 8<<10 // the rest is for the gateways
	add := func(name mesh.Service, ports []imports.Port) {
		size := len(name.String()) + 8
		for _, port := range ports {
			size += 64
			for _, id := range port.IDs {
				size += len(id) + 3
			}
		}
		if size > room {
			c.Truncated = true
		} else if len(ports) > 0 {
			c.Exports[name.String()], room = ports, room-size
		}
	}
	services := v.exportedServices()
	for _, s := range services {
		add(s.Service, v.portsOfService(s))
	}
	for _, s := range services {
		byName := func(a, b *pod) int { return strings.Compare(a.name, b.name) }
		for _, p := range slices.SortedFunc(maps.Keys(s.selected), byName) {
			name := mesh.Service{Name: p.name, Namespace: p.namespace}
			if c.Exports[name.String()] == nil && v.singlePod(name) != nil {
				add(name, v.portsOfPod(p))
			}
		}
	}
	return c
}

// exportedServices needs the read lock, as do the functions down to singlePod.
func (v *view) exportedServices() []*service {
	since := map[*service]int64{}
	for _, ns := range v.namespaces {
		for by := range ns.exports {
			if s := ns.services[by.exports]; s != nil {
				if earlier, ok := since[s]; !ok || by.created < earlier {
					since[s] = by.created
				}
			}
		}
	}
	return slices.SortedFunc(maps.Keys(since), func(a, b *service) int {
		return cmp.Or(cmp.Compare(since[a], since[b]), strings.Compare(a.String(), b.String()))
	})
}

// gatewayService looks only into the namespaces of the agents and the members, because any tenant can give a Service
// the gateway's name.
func (v *view) gatewayService() *service {
	for _, namespace := range v.ownNamespaces() {
		if s := v.service(mesh.Service{Name: imports.GatewayService, Namespace: namespace}); s != nil {
			return s
		}
	}
	return nil
}

// ownNamespaces returns the namespaces of the agents and the members.
func (v *view) ownNamespaces() (names []string) {
	accounts := []string{"countersign/"}
	if k, ok := v.cfg.State.KubeCluster(v.cluster); ok && len(k.AgentAccounts) > 0 {
		accounts = k.AgentAccounts
	}
	if v.cluster == v.cfg.HomeCluster {
		accounts = append(slices.Clone(accounts), v.cfg.HomeNamespace+"/")
	}
	for _, account := range accounts {
		namespace, _, _ := strings.Cut(account, "/")
		names = append(names, namespace)
	}
	return names
}

// portsOfService keeps the IDs of a port that is refused just now. Callers try again after a failed handshake, so a
// rollout then costs them no more than the gateway's own pause.
func (v *view) portsOfService(s *service) (ports []imports.Port) {
	for _, port := range s.ports {
		if v.isExported(s, port.number) {
			own := slices.DeleteFunc(v.backends(s, port), func(b backend) bool {
				return b.pod == nil || b.pod.namespace != s.Namespace
			})
			ports = append(ports, imports.Port{
				Number: port.number, IDs: tallyOf(own).mutual("", 0).GetIds(),
				Problem: problemOf(v.exported(s.Service, port.number)),
			})
		}
	}
	return ports
}

func (v *view) portsOfPod(p *pod) (ports []imports.Port) {
	var numbers []uint16
	for _, s := range p.selectedBy {
		for _, port := range s.ports {
			numbers = append(numbers, port.number)
		}
	}
	for _, number := range firstOf(numbers, len(numbers)) {
		if to, ok := v.exportedPod(p, number); ok {
			ports = append(ports, imports.Port{Number: number, IDs: p.ids, Problem: problemOf(to)})
		}
	}
	return ports
}

func problemOf(to *meshv1.Destination) imports.Problem {
	switch {
	case to == nil:
		return imports.Undecided
	case to.Paused:
		return imports.NotReady
	case to.Kind != meshv1.Destination_KIND_MESH:
		return imports.NoProxy
	}
	return ""
}

// exportedPod tells a gateway where one pod serves a port of an exported Service. ok is false if there is no such port.
func (v *view) exportedPod(p *pod, number uint16) (_ *meshv1.Destination, ok bool) {
	var s *service
	var port servicePort
	for _, by := range p.selectedBy {
		its, has := by.port(number)
		if has && v.isExported(by, number) && its.targetIn(p) != 0 && (s == nil || by.Name < s.Name) {
			s, port = by, its
		}
	}
	if s == nil {
		return nil, false
	}
	name, target := p.name+"."+p.namespace, port.targetIn(p)
	if !p.captures(target) {
		return refused(name, "pod %s has no proxy for port %d. For details, run: `countersign mesh status`",
			name, number), true
	}
	var via []string
	for _, slice := range v.namespaces[s.Namespace].slicesOf[s.Name] {
		for _, addr := range p.addrs {
			if e, listed := slice.find(addr); listed && e.ready {
				if owner, _ := v.podAt(s, e); owner == p {
					via = append(via, netip.AddrPortFrom(addr, target).String())
				}
			}
		}
	}
	to := v.dialledPod(p, netip.AddrPortFrom(netip.Addr{}, target))
	if to.GetKind() != meshv1.Destination_KIND_MESH {
		return paused(to), true
	} else if len(via) == 0 {
		return paused(refused(name, "pod %s is not ready", name)), true
	}
	to.Name, to.Via = name, firstOf(via, maxListed)
	return to, true
}

// singlePod returns the pod of a StatefulSet that an export's name stands for, or nil. An export of a Service with that
// name comes first. Gateways and proxies therefore need to know nothing about pods.
func (v *view) singlePod(name mesh.Service) *pod {
	ns := v.namespaces[name.Namespace]
	if ns == nil || ns.pods[name.Name] == nil || !ns.pods[name.Name].stateful || !mesh.IsLabel(name.Name) {
		return nil
	}
	for by := range ns.exports {
		if by.exports == name.Name && ns.services[name.Name] != nil {
			return nil
		}
	}
	return ns.pods[name.Name]
}

// withholdUnfederated keeps the IDs of a port from a partner whose callers its pods would refuse.
func (v *view) withholdUnfederated(c *imports.Catalog, partner string) {
	var ids []string
	for _, ports := range c.Exports {
		for _, port := range ports {
			ids = append(ids, port.IDs...)
		}
	}
	federating := imports.Federating(v.cfg.State, ids, partner, v.cfg.Now())
	for _, ports := range c.Exports {
		for i, port := range ports {
			if len(port.IDs) > 0 && !slices.ContainsFunc(port.IDs, func(id string) bool { return federating[id] }) {
				ports[i] = imports.Port{Number: port.Number, Problem: imports.NotFederated}
			}
		}
	}
}
