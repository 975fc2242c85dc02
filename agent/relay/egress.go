package relay

import (
	"maps"
	"slices"
	"sync"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/internal/mesh/egress"
)

// CountOldMeshProxy tells the members that the proxy of the pod with this UID ignores the namespace label
// countersign.io/egress, until gone is called.
func (r *Relay) CountOldMeshProxy(pod string) (gone func()) {
	if len(pod) > egress.MaxUIDBytes { // Kubernetes gives no such UID, and the member would end the stream.
		return func() {}
	}

	v := &r.revocations
	count := func(n int) {
		v.mu.Lock()
		defer v.mu.Unlock()
		if v.oldMeshPods == nil {
			v.oldMeshPods = map[string]int{}
		}
		v.oldMeshPods[pod] += n
		if v.oldMeshPods[pod] == 0 {
			delete(v.oldMeshPods, pod)
		}
		r.link.Load().ackRevocations()
	}
	count(1)
	return sync.OnceFunc(func() { count(-1) })
}

// egressSupport needs mu.
func (v *revocations) egressSupport() *meshv1.EgressSupport {
	pods := slices.Sorted(maps.Keys(v.oldMeshPods))
	return &meshv1.EgressSupport{OldPods: pods[:min(len(pods), egress.MaxOldPods)]}
}
