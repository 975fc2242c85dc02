// Package meshoff describes the namespaces that have the mesh's label in a kube cluster whose mesh is off. An
// installation that has lost the value mesh.enabled leaves them behind, and only Helm can refuse that beforehand.
package meshoff

import (
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/mesh"
)

// Query selects the first such namespaces at the API server.
const Query = "limit=5&labelSelector=" + mesh.Label

// Cure is the advice for what Describe finds.
const Cure = "install again with mesh.enabled=true, and replace the pods that lack a proxy. Alternatively, finish " +
	"turning the mesh off (docs/access/mesh-off.md)"

// Describe takes the answer to Query. It returns "" if no namespace has the label.
func Describe(labelled *metav1.PartialObjectMetadataList) string {
	if len(labelled.Items) == 0 {
		return ""
	}
	var names []string
	for _, namespace := range labelled.Items {
		names = append(names, namespace.Name)
	}
	if labelled.Continue != "" {
		names = append(names, "and more")
	}
	return "the mesh is off, but namespaces have the label " + mesh.Label + " (" + strings.Join(names, ", ") +
		"), so their new pods accept plaintext from anybody, or cannot be created"
}
