//go:build integration

package secrets

import (
	"os/exec"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

func TestDatabaseUpdateProtectsVaultClients(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	c := newRenewingClient(t, dblogin.PostgreSQL)
	update := []string{"database", "update", "shop", "--act-as-group"}
	c.Refuses("1 login of a Vault client", append(update, "--dry-run")...)
	c.Refuses("--accept vault-logins-expire", update...)
	awaitFinding(c.DBWorld, false, refusalWarning)

	c.MustAdmin(append(update, "--accept", "vault-logins-expire")...)
	awaitFinding(c.DBWorld, true, refusalWarning)
	c.MustAdmin("database", "update", "shop", "--act-as-group=false")
	awaitFinding(c.DBWorld, false, refusalWarning)
	c.renew(true, "")
}

// TestDatabaseRecreatedRole brings a Vault client's role back from a dump without passwords, as a major upgrade may.
func TestDatabaseRecreatedRole(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	const warning = "were created again"
	c := newRenewingClient(t, dblogin.PostgreSQL)
	awaitFinding(c.DBWorld, false, warning)

	dump, err := exec.CommandContext(c.Ctx, "pg_dumpall", "--roles-only", "--no-role-passwords",
		"-h", "127.0.0.1", "-p", c.Db.Port(), "-U", "root").Output()
	c.Must(err)
	statements := []string{"DROP OWNED BY " + c.user, "DROP ROLE " + c.user}
	for statement := range strings.SplitSeq(string(dump), ";\n") {
		if strings.Contains(statement, c.user) && !strings.Contains(statement, "COMMENT ON") {
			statements = append(statements, statement)
		}
	}
	// The group must create no objects, because a dump of the roles has no default privileges.
	statements = append(statements, "ALTER DATABASE shop OWNER TO root")
	c.Db.Ask(c.Db.Session("root", "", "shop"), strings.Join(statements, ";"))

	if _, _, err := c.Db.Open(c.user, c.password, "shop"); err == nil {
		t.Fatal("the recreated role can connect, want it to have no password")
	}
	awaitFinding(c.DBWorld, true, warning)
	c.renew(true, "may have lost its password")

	c.port.call(204, "", "sys/leases/revoke/"+c.lease, "{}")
	c.logIn()
	c.Db.Session(c.user, c.password, "shop")
	awaitFinding(c.DBWorld, false, warning)
}
