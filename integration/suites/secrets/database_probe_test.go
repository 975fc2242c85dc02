//go:build integration

package secrets

import (
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

// TestDatabaseProbes breaks a database that no workload uses. The leader and the follower must both notice.
func TestDatabaseProbes(t *testing.T) {
	harness.Slow(t)
	type fault struct{ damage, repair, says string } // without a repair, the grants are repeated
	const pgGroup, mariaGroup = `"Shop ""app` + "`" + `s"`, "`Shop \"app``s`"
	noCreateUser := fault{"REVOKE CREATE USER ON *.* FROM broker", "", "CREATE USER"}
	noRole := fault{"REVOKE " + mariaGroup + " FROM broker", "", "WITH ADMIN OPTION"}
	for engine, faults := range map[string][]fault{
		dblogin.PostgreSQL: {
			{"ALTER ROLE broker NOCREATEROLE", "", "CREATEROLE"},
			{"ALTER ROLE broker NOLOGIN", "ALTER ROLE broker LOGIN", "not permitted to log in"},
			{"ALTER ROLE " + pgGroup + " RENAME TO other", "ALTER ROLE other RENAME TO " + pgGroup, "does not exist"},
		},
		harness.PostgreSQL18: {
			{"REVOKE ADMIN OPTION FOR " + pgGroup + " FROM broker", "", "WITH ADMIN OPTION"},
			{"ALTER ROLE broker VALID UNTIL '2020-01-01'", "ALTER ROLE broker VALID UNTIL 'infinity'", "password"},
		},
		dblogin.MariaDB: {noCreateUser, noRole, {"SET GLOBAL read_only = 1", "SET GLOBAL read_only = 0", "read-only"}},
		dblogin.MySQL: {
			noCreateUser, noRole, {"SET GLOBAL super_read_only = 1", "SET GLOBAL read_only = 0", "read-only"},
		},
	} {
		t.Run(engine, func(t *testing.T) {
			w := newDBWorldOf(t, engine, 2)
			w.Db.Empower()
			w.MustAdmin(w.Db.Add("shop")...)
			before := len(w.Db.Logs())
			w.DependencyStates("databases", "shop", "ok ok")
			log := w.Db.Logs()[before:]
			if strings.Contains(log, "CREATE ROLE") || strings.Contains(log, "CREATE USER") {
				t.Errorf("the probe of a working database created an account:\n%s", log)
			}
			for _, f := range faults {
				w.Db.Root(f.damage)
				w.DependencyStates("databases", "shop", "failing failing", f.says)
				if f.repair == "" {
					w.Db.Empower()
				} else {
					w.Db.Root(f.repair)
				}
				w.DependencyStates("databases", "shop", "ok ok")
			}
			w.Db.StopServer()
			w.DependencyStates("databases", "shop", "failing failing", "connection refused")
		})
	}
}
