//go:build integration

// Package process tests members, agents and commands as real processes on loopback.
package process

import (
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

func TestMain(m *testing.M) {
	builds := []harness.Build{harness.BuildLastRelease}
	harness.MainWith(m, builds, "prometheus", "kubernetes", "kubeapi", "apt:softhsm2")
}
