package node

import (
	"context"
	"encoding/json"
	"fmt"
	"os"

	corev1 "k8s.io/api/core/v1"
)

const provisioner = "node.test/folders"

// DefaultStorageClass creates the cluster's default storage class, and provisions its claims until the node is closed.
// A volume is a folder that every node can mount, so it follows its pod as a cloud's disk does. Unlike such a disk,
// it is not fenced: two nodes could mount it at once.
func (n *Node) DefaultStorageClass(ctx context.Context) error {
	n.done.Go(func() {
		err := n.Watch(n.background, "/api/v1/persistentvolumeclaims", nil, func(ev Event) (bool, error) {
			var claim corev1.PersistentVolumeClaim
			if err := json.Unmarshal(ev.Object, &claim); err != nil || ev.Type == "DELETED" {
				return false, err
			}
			return false, n.provision(n.background, &claim)
		})
		if n.background.Err() == nil {
			fmt.Fprintln(os.Stderr, "the provisioner of volumes has stopped:", err)
		}
	})
	return n.Apply(ctx, `
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: folders, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: `+provisioner+`
reclaimPolicy: Retain
volumeBindingMode: WaitForFirstConsumer
`)
}

// provision creates a claim's volume, once the controller manager asks for it by an annotation.
func (n *Node) provision(ctx context.Context, c *corev1.PersistentVolumeClaim) error {
	if c.Spec.VolumeName != "" || c.Annotations["volume.kubernetes.io/storage-provisioner"] != provisioner {
		return nil
	}
	name := "pvc-" + string(c.UID)
	if err := os.MkdirAll(n.path(name), 0o755); err != nil {
		return err
	}
	return n.Apply(ctx, fmt.Sprintf(`
apiVersion: v1
kind: PersistentVolume
metadata: {name: %s}
spec:
  storageClassName: folders
  capacity: {storage: %s}
  accessModes: [%s]
  claimRef: {namespace: %q, name: %q, uid: %q}
  local: {path: %q}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}
`, name, c.Spec.Resources.Requests.Storage(), c.Spec.AccessModes[0], c.Namespace, c.Name, c.UID, n.path(name)))
}
