package directory

import (
	"context"
	"slices"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/mesh/egress"
	"countersign.io/countersign/mesh"
)

// This file has what "mesh status" needs to judge a namespace's calls to the outside.

// rolloutSlack is for the controller's and the kubelet's own delays, and for the nodes' clocks.
const rolloutSlack = 30 * time.Second

// rolledOutAt estimates when the pod that this one replaces has made its last call. A rolling update deletes the old
// pod once the new one is ready, and the old pod then has its grace period. A Job's pod replaces none.
func rolledOutAt(p *corev1.Pod, job bool) int64 {
	at := p.CreationTimestamp.Time
	if job {
		return at.Unix()
	}

	for i := range p.Status.Conditions {
		if c := &p.Status.Conditions[i]; c.Type == corev1.PodReady && c.LastTransitionTime.After(at) {
			at = c.LastTransitionTime.Time
		}
	}
	if grace := p.Spec.TerminationGracePeriodSeconds; grace != nil {
		at = at.Add(time.Duration(*grace) * time.Second)
	}
	return at.Add(rolloutSlack).Unix()
}

// egressDiffers reports whether the pods' proxies list different destinations, as in the middle of a rollout.
func egressDiffers(pods []*pod) bool {
	var first *mesh.Pod
	for _, p := range pods {
		switch {
		case p.proxy == nil:
		case first == nil:
			first = p.proxy
		case !slices.Equal(first.Outside, p.proxy.Outside), !slices.Equal(first.OutsideHosts, p.proxy.OutsideHosts),
			!slices.Equal(first.SkipOutbound, p.proxy.SkipOutbound):
			return true
		}
	}
	return false
}

// nodeName names a node of a Kubernetes cluster.
type nodeName struct{ cluster, node string }

// egressSupport is egress.Support with the agents by their nodes.
type egressSupport struct {
	egress.Support
	byNode map[nodeName][]*egress.Agent
}

// askEgressSupport returns nil if the Service cannot ask.
func (s *Service) askEgressSupport(ctx context.Context) *egressSupport {
	if s.cfg.EgressSupport == nil {
		return nil
	}

	all := &egressSupport{Support: s.cfg.EgressSupport(ctx), byNode: map[nodeName][]*egress.Agent{}}
	for id, report := range all.Agents {
		if a, ok := s.cfg.State.Agent(id); ok {
			at := nodeName{a.KubeCluster, a.KubeNode}
			all.byNode[at] = append(all.byNode[at], report)
		}
	}
	return all
}

// whyIgnoresEgress says why the pod's egress may stay restricted despite the label, and what to do, or returns "".
func whyIgnoresEgress(p *pod, agents []*egress.Agent) string {
	for _, a := range agents {
		switch {
		case a == nil:
			return "the agent on the pod's node runs 0.7.0 or earlier. Upgrade the agent, and then replace the pod"
		case slices.Contains(a.OldPods, p.uid):
			return "the pod's proxy runs 0.7.0 or earlier. Replace the pod to upgrade its proxy"
		case len(a.OldPods) >= egress.MaxOldPods:
			return "the pod's node has too many proxies of 0.7.0 or earlier to list. Replace the node's older pods"
		}
	}
	return ""
}

// markEgressSupport adds the members and the pods that are too old for the label, and those that may be.
func (v *view) markEgressSupport(to *adminv1.MeshNamespace, all *egressSupport) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	ns := v.namespaces[to.Name]
	if ns == nil || all == nil {
		return
	}

	var silentNodes []string
	byWorkload := map[string]map[string][]string{} // the pods for each reason
	mark := func(p *pod) {
		why := whyIgnoresEgress(p, all.byNode[nodeName{v.cluster, p.node}])
		if why == "" || p.proxy == nil {
			return
		}
		if byWorkload[p.workload] == nil {
			byWorkload[p.workload] = map[string][]string{}
		}
		byWorkload[p.workload][why] = append(byWorkload[p.workload][why], p.name)
	}
	for _, p := range ns.pods {
		mark(p)
		if p.proxy != nil && p.node != "" && all.byNode[nodeName{v.cluster, p.node}] == nil {
			silentNodes = append(silentNodes, p.node)
		}
	}
	for i := range ns.jobs { // A Job's next proxy has the agents' image.
		mark(&ns.jobs[i].pod)
	}

	for _, w := range slices.Concat(to.Workloads, to.Finished) {
		w.IgnoresEgress = byReason(byWorkload[w.Name])
	}
	to.Egress.OldMembers = all.OldMembers
	for _, member := range all.SilentMembers {
		to.Egress.Silent = append(to.Egress.Silent, "member "+member)
	}
	if len(silentNodes) > 0 && len(all.OldMembers) == 0 {
		to.Egress.Silent = append(to.Egress.Silent, "the agent on "+strings.Join(firstOf(silentNodes, maxNamed), ", "))
	}
}
