//go:build integration

// Package mesh tests the proxy and intentions with real applications, on machines and on Kubernetes.
package mesh

import (
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

func TestMain(m *testing.M) {
	builds := append(harness.Releases(harness.FifthCommit), harness.BuildStatic)
	harness.MainWith(m, builds,
		"kubernetes", "kubeapi", "containerd", "nginx", "servers", "apt:curl", "apt:nghttp2-client")
}
