//go:build integration

package secrets

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestDatabaseManaged uses what a provider such as RDS hands out: a master user that is no superuser, a generated
// password, and a bundle of authorities. Then psql connects as docs/databases/database-logins.md describes.
func TestDatabaseManaged(t *testing.T) {
	t.Parallel()
	harness.NeedPrograms(t, "psql")
	const password = `p@ss:w/o?r#d%41&[x]=$(y) 'z" \ü`
	b := harness.NewBroker(t, harness.Bin, 1, "")
	w := &harness.DBWorld{World: b.World, Passwords: []string{password}}
	w.Db = harness.NewSQLServer(w, harness.PostgreSQL18)
	db := w.Db
	db.Root(`CREATE ROLE rds_superuser; GRANT pg_monitor, pg_signal_backend TO rds_superuser WITH ADMIN OPTION;
		CREATE ROLE master LOGIN CREATEROLE CREATEDB IN ROLE rds_superuser PASSWORD $pw$` + password + "$pw$")
	db.Root("ALTER DATABASE shop OWNER TO master")
	db.Ask(db.Session("master", password, "shop"), "CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app")
	harness.WriteFile(t, db.File("password"), []byte(password+"\n"))

	foreignCA := func() []byte {
		dir := t.TempDir()
		harness.WebPKI(t, dir)
		ca, err := os.ReadFile(filepath.Join(dir, "ca.pem"))
		w.Must(err)
		return ca
	}
	own, err := os.ReadFile(db.File("ca.pem"))
	w.Must(err)
	add := db.Add("shop", "--user", "master", "--group", "app", "--ca-file", db.File("bundle.pem"))
	harness.WriteFile(t, db.File("bundle.pem"), slices.Concat(foreignCA(), foreignCA()))
	w.Refuses("certificate", add...)
	bundle := slices.Concat(foreignCA(), own)
	for len(bundle) < 170_000 {
		bundle = append(bundle, foreignCA()...)
	}
	harness.WriteFile(t, db.File("bundle.pem"), bundle)
	w.Refuses("is an administrator", slices.Concat(add, []string{"--group", "rds_superuser"})...)
	w.MustAdmin(add...)
	w.MustAdmin("database", "rotate", "shop")
	if _, _, err := db.Open("master", password, ""); err == nil {
		t.Error("the master user's old password still works")
	}

	b.Allow("database/shop", "read")
	psql := func(flags, query string) string {
		return "countersign-agent exec --secret 'database/shop#url=DATABASE_URL' " + flags +
			` -- sh -c 'psql -XAtqw "$DATABASE_URL" -c "$0"' "` + query + `"`
	}
	b.Refused(psql("", "SELECT 1"), "root certificate file")
	out := b.Sh("%s", psql("--secret-file 'database/shop#ca=PGSSLROOTCERT'",
		"CREATE TABLE orders (); SELECT pg_has_role('app', 'USAGE'), pg_has_role('rds_superuser', 'MEMBER')"))
	if out != "t|f\n" {
		t.Errorf("whether the login is in the group, and in rds_superuser: %q", out)
	}

	// The master user has created the group, and so cannot switch to it at first.
	w.Db.Root("GRANT CREATE ON DATABASE shop TO app")
	for _, query := range []string{"CREATE SCHEMA sales", "ALTER SCHEMA sales RENAME TO sold"} {
		b.Sh("%s", psql("--secret-file 'database/shop#ca=PGSSLROOTCERT'", query))
	}
	b.Refused("countersign-agent exec --secret database/shop=LOGIN -- true", "Use --secret-file")

	w.MustAdmin("entry", "delete", b.Entry)
	if w.Shows(false, "cs_", "database", "leases"); db.Has("cs%") {
		t.Error("a login is left")
	}
	const owner = "SELECT tableowner FROM pg_tables WHERE tablename = 'orders'"
	if got := db.Ask(db.Session("root", "", "shop"), owner); got != "app" {
		t.Errorf("the login's table belongs to %q", got)
	}
	w.FindsNoPassword()
}
