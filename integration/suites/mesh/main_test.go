//go:build integration

// Package mesh tests the proxy and intentions with real applications, on machines and on Kubernetes.
package mesh

import (
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

func TestMain(m *testing.M) {
	harness.MainWith(m, []harness.Build{harness.BuildStatic},
		"kubernetes", "kubeapi", "containerd", "nginx", "servers", "apt:curl", "apt:nghttp2-client")
}
