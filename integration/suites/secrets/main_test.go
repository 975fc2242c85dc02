//go:build integration

// Package secrets tests secrets, database credentials and the Vault-compatible API.
package secrets

import (
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

func TestMain(m *testing.M) {
	harness.Main(m, "servers", "postgresql", "mysql", "mariadb-plugins", "vault", "vaultclients",
		"oidcprovider", "migrations", "apt:curl", "apt:iproute2", "apt:openssl")
}
