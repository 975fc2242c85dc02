package push

import "countersign.io/countersign/identity"

// Pods' SVIDs end with the generation of their Kubernetes cluster, although their entries stay the same. The pods
// must then ask again, or they would be refused at the members' doors until their next renewal.

// outdate makes the next comparison find that the workload must ask again.
func (w *watch) outdate() {
	for i := range w.held {
		w.held[i] = held{id: w.held[i].id, notAfter: w.held[i].notAfter}
	}
}

// predatesCluster reports whether a pod holds a default SVID from an earlier generation of its Kubernetes cluster. Its
// agent was then not connected when outdatePods ran. The revision of a default entry is that of its cluster, and a
// generation is the revision at which it began. The caller holds mu.
func (h *hub) predatesCluster(w *watch, sel []identity.Selector) bool {
	for _, x := range w.held {
		if x.isDefault() {
			return x.revision < h.generations[identity.KubeClusterOf(sel)]
		}
	}
	return false
}

// outdatePods outdates the pods of the kube clusters whose generation has changed since the last call. The caller holds
// mu, and compares those pods afterwards.
func (h *hub) outdatePods() {
	before := h.generations
	h.generations = map[string]uint64{}
	for _, k := range h.kubeClusters() {
		h.generations[k.Name] = k.Generation
		if pods := h.postings[identity.Selector("k8s:cluster:"+k.Name)]; pods != nil && before[k.Name] != k.Generation {
			for w := range pods.watches.all() {
				w.outdate()
			}
		}
	}
}
