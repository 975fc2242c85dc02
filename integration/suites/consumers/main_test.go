//go:build integration

// Package consumers tests Countersign with third-party clients, verifiers and servers.
package consumers

import (
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

func TestMain(m *testing.M) {
	harness.MainWith(m, []harness.Build{harness.BuildWithFaults},
		"browser", "envoy", "nginx", "node", "pebble", "rsyslog", "vault", "verifiers",
		"mkdocs", "apt:curl", "apt:jq", "apt:apache2-bin", "apt:libapache2-mod-auth-openidc")
}
