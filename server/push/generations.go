package push

import (
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// SVIDs end with the generation of their agent and of their kube cluster, although their entries stay the same. Their
// workloads must then ask again, or they would be refused at the members' doors until their next renewal.

const (
	// firstReport is how long an agent may take to report the workloads that it had when it connected.
	firstReport = 10 * time.Second
	// justAttested is how long after its attestation an agent counts as having returned.
	justAttested = 2 * time.Minute
)

// keepsEndedSVIDs reports whether an agent of release 8e56fc6e has just returned in a new generation. Later agents,
// which name their instance, notice that themselves.
func (s *Service) keepsEndedSVIDs(a *identity.Agent, hello *nodev1.Hello) bool {
	seen := hello.GetRevision() // 0 after any restart
	return hello.GetInstance() == "" && seen < a.Generation &&
		(seen != 0 || s.cfg.Now().Sub(a.AttestedAt) < justAttested)
}

// outdate makes the next comparison find that the workload must ask again.
func (w *watch) outdate() {
	for i := range w.held {
		w.held[i] = held{id: w.held[i].id}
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
	if h.kubeClusters == nil {
		return
	}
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
