package mesh

// This file recognizes the sidecars of other service meshes. They redirect a pod's connections too, so they
// cannot share a pod with our proxy.

import "strings"

// OtherMeshOf returns the mesh that injects a container or init container of this name, or "".
func OtherMeshOf(container string) string {
	switch {
	case container == "linkerd-proxy":
		return "Linkerd"
	case container == "istio-proxy":
		return "Istio"
	// Consul appends the service's name if a pod has several. Before consul-dataplane, its sidecar had the generic
	// name envoy-sidecar, so only the init container identifies those releases.
	case strings.HasPrefix(container, "consul-dataplane"), strings.HasPrefix(container, "consul-connect-inject-init"):
		return "Consul"
	}
	return ""
}
