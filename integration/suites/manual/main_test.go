//go:build integration

// Package manual runs the command lines of the manual, and tests the packages and images.
package manual

import (
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

func TestMain(m *testing.M) {
	builds := []harness.Build{packages("deb")}
	if harness.SlowEnabled() {
		builds = append(builds, packages(allFormats))
	}
	harness.MainWith(m, builds, "servers", "sshd", "sudo",
		"apt:curl", "apt:iproute2", "apt:openssl", "apt:python3", "apt:systemd")
}
