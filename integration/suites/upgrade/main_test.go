//go:build integration

// Package upgrade tests upgrades, rollbacks and clusters of mixed releases.
package upgrade

import (
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

func TestMain(m *testing.M) {
	harness.MainWith(m, harness.Releases(allReleases...))
}
