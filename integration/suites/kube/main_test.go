//go:build integration

// Package kube tests the chart, the controller, the CSI driver and pod attestation on real Kubernetes.
// The tests on the shared node run one after another. Most tests with an API server of their own run in parallel.
package kube

import (
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// gvisorDir is empty unless the slow tests run. TestMain sets it, because integration/slowtests would take every test
// on the shared node for a slow one if the node asked for itself.
var gvisorDir string

func TestMain(m *testing.M) {
	tools := []string{"kubernetes", "kubeapi", "containerd", "helm"}
	builds := []harness.Build{harness.BuildLastRelease, harness.BuildStatic}
	if harness.SlowEnabled() {
		tools = append(tools, "gvisor", "envoy") // the shared node needs gVisor when it starts
		gvisorDir = cluster.Tool("gvisor/bin")
		builds = append(builds, buildImages)
	}
	harness.MainWith(m, builds, tools...)
}
