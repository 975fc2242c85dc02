//go:build integration

package secrets

import (
	"fmt"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

// newJobWorld has an agent, and a server whose database shop belongs to the group app.
func newJobWorld(t *testing.T, engine string) (*harness.Broker, *harness.DBWorld) {
	t.Parallel()
	harness.NeedPrograms(t, "psql")
	b := harness.NewBroker(t, harness.Bin, 1, "")
	w := &harness.DBWorld{World: b.World}
	w.Db = harness.NewSQLServer(w, engine)
	w.Db.Root(`CREATE ROLE app; ALTER DATABASE shop OWNER TO app;
		ALTER ROLE broker CREATEROLE; GRANT app TO broker WITH ADMIN OPTION`)
	b.Allow("database/shop", "read")
	return b, w
}

func addShop(w *harness.DBWorld, flags ...string) string {
	w.T.Helper()
	return w.MustAdmin(append(w.Db.AddWithoutCA("shop", "--group", "app", "--no-tls"), flags...)...)
}

const asJob = "countersign-agent exec --secret 'database/shop#url=URL' "

func onBothVersions(t *testing.T, test func(*harness.Broker, *harness.DBWorld)) {
	for _, engine := range []string{dblogin.PostgreSQL, harness.PostgreSQL18} {
		t.Run(engine, func(t *testing.T) { test(newJobWorld(t, engine)) })
	}
}

// TestDatabaseMigrations runs each step once as a job with a login of its own, and once as a fixed user in another
// database. When the logins have ended, the two databases must be the same.
func TestDatabaseMigrations(t *testing.T) { onBothVersions(t, testMigrations) }

func testMigrations(b *harness.Broker, w *harness.DBWorld) {
	t, db := w.T, w.Db
	db.Root("CREATE ROLE fixed LOGIN PASSWORD 'fixed'; CREATE ROLE reader") // a dump lists roles in this order
	db.Root("CREATE DATABASE fixed OWNER fixed")
	db.Root("CREATE DATABASE source")
	for role, database := range map[string]string{"app": "shop", "fixed": "fixed"} {
		db.Root(fmt.Sprintf(`ALTER ROLE %s SET statement_timeout = '1min'; ALTER ROLE %[1]s SET work_mem = '5MB';
			ALTER ROLE %[1]s SET DateStyle = 'ISO, DMY'; ALTER ROLE %[1]s SET search_path = public;
			ALTER ROLE %[1]s IN DATABASE %s SET search_path = sales, "It's, ""odd""", public`, role, database))
	}
	addShop(w)
	data, err := filepath.Abs("testdata/migrations")
	w.Must(err)
	env := fmt.Sprintf(`export PATH=%s:$PATH DATA=%s PYTHONPATH=%s:%[2]s PYTHONDONTWRITEBYTECODE=1 \
		PGHOST=127.0.0.1 PGPORT=%[4]s; `, db.File("bin"), data, cluster.Tool("migrations"), db.Port())
	b.Sh("%s psql -Xq -U root -v ON_ERROR_STOP=1 -f $DATA/dumped.sql source; pg_dump -U root -Fc -f dump source", env)
	for _, step := range []string{
		`psql -Xq -v ON_ERROR_STOP=1 -f $DATA/schema.sql "$URL"`,
		`python3 -m django migrate --settings django_settings auth 0001`,
		`python3 -m alembic -c $DATA/alembic/alembic.ini upgrade first`,
		`python3 -m django migrate --settings django_settings`,
		`python3 -m alembic -c $DATA/alembic/alembic.ini upgrade second`,
		`pg_restore --no-owner --exit-on-error -d "$URL" dump`,
		`pg_restore --no-owner --exit-on-error --clean -d "$URL" dump`,
		`psql -Xq -v ON_ERROR_STOP=1 -f $DATA/later.sql "$URL"`,
	} {
		b.Sh("%s -- sh -c '%s'", env+asJob, step)
		b.Sh("%s URL=postgresql://fixed:fixed@127.0.0.1:%s/fixed sh -c '%s'", env, db.Port(), step)
	}
	w.MustAdmin("entry", "delete", b.Entry)
	if w.Shows(false, "cs_", "database", "leases"); db.Has("cs%") {
		t.Fatal("a login is left")
	}

	// A dump has a random key, and PostgreSQL 15.20 stamps each column with a number of its own.
	varying := regexp.MustCompile(`(?m)^\\(un)?restrict .*$|pg_attver=\d+`)
	describe := func(role, database string) string {
		text := b.Sh(`%s pg_dump -U root --exclude-table-data '*.django_migrations' %s`, env, database) +
			db.Root(`SELECT string_agg(line, chr(10) ORDER BY line) FROM (SELECT (setdatabase = 0) || ' ' ||
			unnest(setconfig) AS line FROM pg_db_role_setting WHERE setrole = '`+role+`'::regrole) settings`)
		return regexp.MustCompile(`\b(app|fixed)\b`).ReplaceAllString(varying.ReplaceAllString(text, ""), "OWNER")
	}
	got, want := describe("app", "shop"), describe("fixed", "fixed")
	for _, text := range []string{"sales.auth_user", "parcels", "letters", "POLICY own", "7s\t1min\t4MB"} {
		if !strings.Contains(want, text) {
			t.Errorf("the fixed user's database lacks %q", text)
		}
	}
	if got != want {
		harness.WriteFile(t, filepath.Join(b.Home, "logins"), []byte(got))
		harness.WriteFile(t, filepath.Join(b.Home, "fixed"), []byte(want))
		t.Errorf("the databases differ:\n%s", b.Sh("diff -u fixed logins || true"))
	}
}

func TestDatabaseGroupSettings(t *testing.T) { onBothVersions(t, testGroupSettings) }

func testGroupSettings(b *harness.Broker, w *harness.DBWorld) {
	t, db := w.T, w.Db
	root := db.Session("root", "", "shop")
	db.Ask(root, `CREATE SCHEMA AUTHORIZATION app; CREATE ROLE other; GRANT other TO app;
		ALTER ROLE app SET role = other; ALTER ROLE app SET temp_file_limit = '1GB';
		ALTER ROLE app SET shop.tenant = 'it''s \ ours'; ALTER ROLE app SET lock_timeout = '1s'`)
	out := addShop(w, "-o", "json")
	for _, name := range []string{"role", "temp_file_limit", "shop.tenant"} {
		if !strings.Contains(out, `setting \"`+name) || strings.Contains(out, "ours") {
			t.Errorf("want a warning of %s, without values: %s", name, out)
		}
	}
	db.Ask(root, "ALTER ROLE app SET log_statement = mod")
	w.Finds(`setting "log_statement"`)
	db.Ask(root, "GRANT SET ON PARAMETER log_statement TO broker")
	if report := b.Sh("countersign check || true"); strings.Contains(report, "log_statement") {
		t.Errorf("after the grant, check still names the setting: %s", report)
	}
	sees := func(query, want string) {
		t.Helper()
		if got := b.Sh(`%s -- sh -c 'psql -XAtq "$URL" -c "$0"' "%s"`, asJob, query); got != want+"\n" {
			t.Errorf("%s: got %q, want %q", query, got, want)
		}
	}
	sees("SELECT current_schemas(false), current_user = session_user", "{app,public}|t")
	db.Ask(root, `GRANT SET ON PARAMETER temp_file_limit, shop.tenant TO broker;
		ALTER DATABASE shop SET search_path = public, "$user"`)
	sees("SELECT current_schemas(false), current_setting('temp_file_limit'), current_setting('shop.tenant')",
		`{public,app}|1GB|it's \ ours`)

	// With a path of the group's own, a migration can create the schema that "$user" stands for.
	db.Ask(root, `DROP SCHEMA app; ALTER ROLE app SET search_path = "$user", public`)
	sees("CREATE SCHEMA app; SELECT current_schemas(false)", "{app,public}")

	// A login's copy does not undo an admin's later change.
	db.Ask(root, "ALTER ROLE app SET lock_timeout = '2s'")
	sees("ALTER ROLE CURRENT_USER SET work_mem = '5MB'; SHOW lock_timeout", "2s")
	sees("SELECT current_setting('lock_timeout'), current_setting('work_mem')", "2s|5MB")

	// A login that could not configure the database cannot configure the other logins either.
	db.Ask(root, "ALTER DATABASE shop OWNER TO root")
	sees("ALTER ROLE CURRENT_USER SET lock_timeout = 0; SELECT 1", "1")
	w.MustAdmin("entry", "delete", b.Entry)
	w.Shows(false, "cs_", "database", "leases")
	settings := db.Root("SELECT setconfig FROM pg_db_role_setting WHERE setrole = 'app'::regrole")
	if !strings.Contains(settings, "lock_timeout=2s") {
		t.Errorf("the group's settings are %s", settings)
	}
}
