package identity

import (
	"slices"
	"strings"
)

// SharedByClusters reports whether the entry selects pods or Kubernetes nodes, but has nothing in its selectors or its
// SPIFFE ID that tells Kubernetes clusters apart.
func (e *Entry) SharedByClusters() bool {
	inKubernetes := false
	for _, s := range e.Selectors {
		if slices.Contains([]string{"k8s:cluster", "k8s:pod-uid", "agent:kube-cluster", "agent:id"}, s.Name()) {
			return false
		}
		onNodes := s == "agent:kind:kube" || s.Name() == "agent:kube-node"
		inKubernetes = inKubernetes || onNodes || strings.HasPrefix(string(s), "k8s:")
	}
	return inKubernetes && !strings.Contains(e.SPIFFEID, "{k8s:cluster}")
}

// Excludes reports whether a stored entry matches no workload of the cluster, whatever selectors that has.
//
// Entries that were written for one cluster rarely name it, and whoever may create a namespace in a further cluster
// would get their IDs. An operator's registration is refused for that reason. The members' registration of their own
// cluster cannot be refused, so that cluster does without the shared entries that are older than it.
func (k *KubeCluster) Excludes(e *Entry) bool {
	return !k.EntriesAfter.IsZero() && !e.CreatedAt.After(k.EntriesAfter) && e.SharedByClusters()
}

// HostingKubeCluster returns the Kubernetes cluster of the pod that has these selectors. For any other workload it
// returns the cluster of its node, or the empty string.
func HostingKubeCluster(sel []Selector) string {
	ofNode := ""
	for _, s := range sel {
		if name, ok := strings.CutPrefix(string(s), "k8s:cluster:"); ok {
			return name
		}
		if name, ok := strings.CutPrefix(string(s), "agent:kube-cluster:"); ok {
			ofNode = name
		}
	}
	return ofNode
}
