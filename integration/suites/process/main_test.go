//go:build integration

// Package process tests members, agents and commands as real processes on loopback.
package process

import (
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

func TestMain(m *testing.M) {
	builds := harness.Releases(harness.ThirdCommit, harness.FourthCommit, harness.FifthCommit, harness.SixthCommit,
		harness.SeventhCommit, harness.EighthCommit, harness.LastCommit)
	harness.MainWith(m, builds, "prometheus", "kubernetes", "kubeapi", "apt:softhsm2")
}
