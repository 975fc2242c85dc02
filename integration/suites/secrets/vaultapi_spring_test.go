//go:build integration

package secrets

import (
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

// TestVaultAPISpringPool runs a Spring Cloud Vault application with a pool for more than three token lifetimes.
func TestVaultAPISpringPool(t *testing.T) {
	harness.Slow(t, "spring")
	for mode, c := range map[string]struct{ settings, want string }{
		"unmodified": {"token_ttl: 30s, token_max_ttl: 1h", "one login"},
		"listening":  {"token_ttl: 30s", "several logins"},
	} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			v := newVaultPortWith(t, c.settings)
			w := &harness.DBWorld{World: v.World}
			w.Db = harness.NewSQLServer(w, dblogin.PostgreSQL)
			w.Db.Empower()
			v.MustAdmin(w.Db.Add("shop", "--ttl", "40s", "--max-ttl", "1h")...)
			v.MustAdmin("secret", "policy", "set", "database/shop", "--can", "read",
				"--id", "spiffe://"+harness.TrustDomain+"/ns/shop/*")
			out, err := v.run([]string{"POD_TOKEN_FILE=" + v.file("pod-token")},
				"java", "-XX:TieredStopAtLevel=1", "-cp", cluster.Tool("spring")+"/*",
				"testdata/vaultclients/spring/Pool.java", "jdbc:postgresql://127.0.0.1:"+w.Db.Port()+"/shop",
				"95", mode)
			if err != nil || !strings.HasSuffix(out, c.want) {
				t.Fatalf("want no failed query, and %s: %v: %s", c.want, err, out)
			}
			w.Shows(false, "cs_", "database", "leases")
		})
	}
}
