//go:build integration

package secrets

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

// TestMaxSecretTTL turns the limit on member by member, in a cluster that has a secret without an expiry.
func TestMaxSecretTTL(t *testing.T) {
	t.Parallel()
	b := harness.NewBroker(t, harness.Bin, 3, "")
	b.Sh("printf s3cret | countersign secret put shop/old")
	b.Sh("countersign secret policy set shop/ --id 'spiffe://%s/*' --can read,write", b.TrustDomain)
	b.Sh("countersign transit create cards")

	for i, m := range b.Members {
		file := filepath.Join(m.Dir, "server.yaml")
		settings, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		m.Stop()
		harness.WriteFile(t, file, append(settings, "\nmax_secret_ttl: 30d\n"...))
		if err := b.RestartMember(b.Ctx, m); err != nil {
			t.Fatal(err)
		}

		b.Eventually("check counts the old version, and warns while the members differ", func() error {
			got := b.Countersign([]string{"COUNTERSIGN_ADMIN_SOCKET=" + m.Socket}, "check", "-o", "json").Out
			differs := strings.Contains(got, "the setting max_secret_ttl is not set")
			if differs != (i < len(b.Members)-1) || !strings.Contains(got, "1 stored version exceeds") {
				return errors.New(got)
			}
			return nil
		})
	}

	if got := b.Sh("countersign-agent secret get shop/old"); got != "s3cret" {
		t.Errorf("the old secret is %q, want s3cret", got)
	}
	b.Refused("printf s3cret | countersign-agent secret put shop/new", "Use --ttl 30d")
	b.Sh("printf s3cret | countersign-agent secret put shop/new --ttl 30d")
}

// A database's settings are stored like a secret without an expiry, which the limit must neither reject nor count.
func TestMaxSecretTTLSparesDatabases(t *testing.T) {
	t.Parallel()
	b := harness.NewBroker(t, harness.Bin, 1, "max_secret_ttl: 1m\n")
	w := &harness.DBWorld{World: b.World}
	w.Db = harness.NewSQLServer(w, dblogin.PostgreSQL)
	w.Db.Empower()
	b.Refused("printf s3cret | countersign secret put shop/key", "max_secret_ttl")

	w.MustAdmin(w.Db.Add("shop")...)
	w.MustAdmin("database", "update", "shop", "--ttl", "2h")
	w.MustAdmin("database", "rotate", "shop")
	b.Allow("database/shop", "read")
	b.Sh("countersign-agent exec --secret 'database/shop#url=DATABASE_URL' -- true")

	got := b.Countersign([]string{"COUNTERSIGN_ADMIN_SOCKET=" + b.Members[0].Socket}, "check", "-o", "json").Out
	if got == "" || strings.Contains(got, "max_secret_ttl") {
		t.Errorf("check printed %q, want a report that does not mention max_secret_ttl", got)
	}
}
