package csi

import (
	"fmt"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// FindPod returns the attestation that a pod's own calls get through its volume. The pod must match the UID, the name
// with its namespace, or both; what is empty is not compared. Of several volumes, the first by ID counts. The
// attestation fails with identity.ErrDenied once that volume is unmounted. While the agent starts or stops, the errors
// wrap identity.ErrUnavailable.
func (d *Driver) FindPod(namespace, name, uid string) (attestor.Func, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.incomplete != nil {
		return nil, d.incomplete
	}
	var found *volume
	for _, v := range d.volumes {
		switch {
		case uid == "" && name == "", uid != "" && v.Pod.UID != uid:
		case name != "" && (v.Pod.Name != name || v.Pod.Namespace != namespace):
		case found != nil && found.Pod.UID != v.Pod.UID:
			return nil, fmt.Errorf("%w: two pods on this node currently have the requested name. Give the pod's UID "+
				"too",
				identity.ErrUnavailable)
		case found == nil || v.ID < found.ID:
			found = v
		}
	}
	if found == nil {
		return nil, fmt.Errorf("%w: the pod is not on this node, or has no Countersign CSI volume",
			identity.ErrNotFound)
	}
	return found.attest, nil
}
