// Package probe carries out the kubelet's probes and hooks.
package probe

import (
	"net/http"
	"net/netip"

	"countersign.io/countersign/mesh"
)

// Handler serves the probes, each at its path At.
func Handler(probes []mesh.Probe, podIP netip.Addr) (http.Handler, error) { return http.NotFoundHandler(), nil }
