//go:build integration

// Package upgrade tests upgrades, rollbacks and installations that mix the working tree with the last release.
package upgrade

import (
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

func TestMain(m *testing.M) {
	harness.MainWith(m, []harness.Build{harness.BuildLastRelease})
}
