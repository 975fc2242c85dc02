//go:build integration

package secrets

import (
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

// TestDatabasePoolOnAReplica follows "Use a read replica" in docs/databases/postgresql-pools.md with SQLAlchemy.
// The script fails if the pool that follows the advice loses a query.
func TestDatabasePoolOnAReplica(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	b := harness.NewBroker(t, harness.Bin, 1, "")
	w := &harness.DBWorld{World: b.World}
	w.Db = harness.NewSQLServer(w, dblogin.PostgreSQL)
	w.Db.Empower()
	w.Db.Ask(w.Db.Session("root", "", "shop"), "CREATE TABLE orders (); GRANT SELECT ON orders TO "+w.Db.Group())
	replica := w.Db.Replica()
	w.MustAdmin(w.Db.Add("shop", "--ttl", "48s")...)
	b.Allow("database/shop", "read")

	script, err := filepath.Abs("testdata/dbclients/replica_pool.py")
	w.Must(err)
	const lifetimeSeconds = 2
	out := b.Sh("PYTHONPATH=%s countersign-agent exec --secret-file 'database/shop#url=URL_FILE' -- python3 %s %s %d",
		cluster.Tool("migrations"), script, replica.Port(), lifetimeSeconds)
	if !strings.Contains(out, "permission denied") {
		t.Errorf("the pool without a lifetime ended with %q, want permission denied", out)
	}
}
