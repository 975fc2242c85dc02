//go:build integration

// Package faults tests a cluster under kills, partitions, failing disks and wrong clocks, and its alerts.
package faults

import (
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

func TestMain(m *testing.M) {
	harness.MainWith(m, []harness.Build{harness.BuildWithFaults},
		"prometheus", "servers", "apt:iproute2", "apt:strace")
}
