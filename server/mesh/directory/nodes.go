package directory

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/delta"
	"countersign.io/countersign/mesh/kernel"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// This file reports what only the agents know: what their kernels lack, and which of their proxies are outdated.

// examineKernels reports the agents that are connected to this member, grouped by what their kernels lack.
func (s *Service) examineKernels(x *checks.Report, views map[string]*lease) {
	nodes := map[string]map[kernel.Features][]string{} // by kube cluster
	for id, lacks := range s.cfg.KernelLacks() {
		a, ok := s.cfg.State.Agent(id)
		if !ok || a.KubeCluster == "" {
			continue
		}
		if nodes[a.KubeCluster] == nil {
			nodes[a.KubeCluster] = map[kernel.Features][]string{}
		}
		byLack := nodes[a.KubeCluster]
		byLack[kernel.Features(lacks)] = append(byLack[kernel.Features(lacks)], a.KubeNode)
	}
	for _, cluster := range slices.Sorted(maps.Keys(nodes)) {
		l := views[cluster]
		inUse := cluster == s.cfg.MeshCluster || (l != nil && len(l.meshNamespaces("")) > 0)
		for _, lacks := range slices.Sorted(maps.Keys(nodes[cluster])) {
			const cure = "add the kernel modules or use another node image, and restart the agents on those nodes"
			where := place.KubeCluster(cluster).Part(nodesText(nodes[cluster][lacks]) + " of")
			switch fatal := lacks&kernel.Required != 0; {
			case inUse && fatal:
				x.Put(finding.Finding{
					Severity: checks.Error,
					Subject:  where,
					Problem:  lacks.String(),
					Remedy:   cure + ". Until then, keep the mesh's pods on other nodes",
				})
			case inUse:
				x.Put(finding.Finding{
					Severity: checks.Warning,
					Subject:  where,
					Problem:  lacks.String(),
					Remedy:   cure,
				})
			case fatal:
				x.Put(finding.Finding{
					Severity: checks.Notice,
					Subject:  where,
					Problem:  lacks.String(),
					Remedy:   "before you use the mesh in this Kubernetes cluster, " + cure,
				})
			}
		}
	}
}

func nodesText(nodes []string) string {
	nodes = firstOf(nodes, len(nodes))
	switch {
	case len(nodes) == 1:
		return "node " + nodes[0]
	case len(nodes) > maxNamed:
		return fmt.Sprintf("nodes %s and %d more", strings.Join(nodes[:maxNamed], ", "), len(nodes)-maxNamed)
	}
	return "nodes " + strings.Join(nodes, ", ")
}

// enforcements is what the connected agents of a kube cluster say about revocations, by node.
type enforcements map[string][]livesvids.Enforcement

// askEnforcements returns them by kube cluster, and says what is missing.
func (s *Service) askEnforcements(ctx context.Context) (byCluster map[string]enforcements, gaps []string) {
	all, silent := s.cfg.Enforcements(ctx)
	for _, member := range silent {
		gaps = append(gaps, "member "+member+" did not report which proxies cannot enforce revocations")
	}
	byCluster = map[string]enforcements{}
	for _, e := range all {
		a, ok := s.cfg.State.Agent(e.Agent)
		if !ok || a.KubeCluster == "" {
			continue
		}
		if byCluster[a.KubeCluster] == nil {
			byCluster[a.KubeCluster] = enforcements{}
		}
		byCluster[a.KubeCluster][a.KubeNode] = append(byCluster[a.KubeCluster][a.KubeNode], e)
		if len(e.OldProxies) >= delta.MaxOldProxies {
			gaps = append(gaps, fmt.Sprintf("node %s of Kubernetes cluster %q reports only the first %d IDs whose "+
				"proxies cannot enforce revocations", a.KubeNode, a.KubeCluster, delta.MaxOldProxies))
		}
	}
	return byCluster, gaps
}

// whyOutdated says why the pod's proxy enforces no revocations, and what to do, or returns "". An agent names proxies
// by their IDs, so a pod also counts while an old one with its ID is on its node.
func (all enforcements) whyOutdated(p *pod) string {
	for _, e := range all[p.node] {
		if slices.ContainsFunc(p.ids, func(id string) bool { return slices.Contains(e.OldProxies, id) }) {
			return "a proxy with this pod's ID on the same node is an Envoy that cannot check revocations, or needs " +
				"an upgrade. Replace the pod to upgrade its proxy"
		}
	}
	return ""
}

// markOutdated adds to each workload its pods whose proxies enforce no revocations.
func (v *view) markOutdated(to *adminv1.MeshNamespace, all enforcements) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	ns := v.namespaces[to.Name]
	if ns == nil || len(all) == 0 {
		return
	}
	byWorkload := map[string]map[string][]string{} // the pods for each reason
	for _, p := range ns.pods {
		why := all.whyOutdated(p)
		if why == "" || p.proxy == nil {
			continue
		}
		if byWorkload[p.workload] == nil {
			byWorkload[p.workload] = map[string][]string{}
		}
		byWorkload[p.workload][why] = append(byWorkload[p.workload][why], p.name)
	}
	for _, w := range to.Workloads {
		w.Outdated = byReason(byWorkload[w.Name])
	}
}
