//go:build integration

package secrets

import (
	"encoding/json"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

// heldPrivileges lists what the server says that the session may do.
const heldPrivileges = `WITH schemas AS (SELECT oid FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema)'),
	relations AS (SELECT * FROM pg_class WHERE relnamespace IN (TABLE schemas) AND relkind NOT IN ('i', 'I'))
	SELECT string_agg(p || ' on ' || name, chr(10)) FROM (
		SELECT p, relname::text FROM relations,
			unnest('{SELECT,INSERT,UPDATE,DELETE,TRUNCATE,REFERENCES,TRIGGER}'::text[]) p
			WHERE has_table_privilege(oid, p)
		UNION SELECT p, relname || '.' || attname FROM relations JOIN pg_attribute ON attrelid = oid,
			unnest('{SELECT,INSERT,UPDATE}'::text[]) p WHERE attnum > 0 AND has_column_privilege(oid, attnum, p)
		UNION SELECT 'USAGE', relname FROM relations
			WHERE CASE relkind WHEN 'S' THEN has_sequence_privilege(oid, 'USAGE') END
		UNION SELECT 'EXECUTE', proname FROM pg_proc
			WHERE pronamespace IN (TABLE schemas) AND has_function_privilege(oid, 'EXECUTE')
		UNION SELECT 'USAGE', typname FROM pg_type WHERE typtype = 'e' AND has_type_privilege(oid, 'USAGE')
		UNION SELECT p, oid::regnamespace::text FROM schemas, unnest('{USAGE,CREATE}'::text[]) p
			WHERE has_schema_privilege(oid, p)
		UNION SELECT p, 'the database' FROM unnest('{CONNECT,TEMP,CREATE}'::text[]) p
			WHERE has_database_privilege(current_database(), p)) held(p, name)`

// privilegesOf returns a line for each privilege of a session, and for each of the statements that it can run. The
// statements show what depends on ownership and row security.
func privilegesOf(w *harness.DBWorld, session harness.SQLSession, statements ...string) []string {
	lines := strings.Split(w.Db.Ask(session, heldPrivileges), "\n")
	for _, statement := range statements {
		if value, err := session("BEGIN; " + statement); err == nil {
			lines = append(lines, statement+": "+value)
		}
		w.Db.Ask(session, "ROLLBACK")
	}
	return lines
}

// wantDifferences requires that the patterns describe exactly the lines that were lost (-) and gained (+).
func wantDifferences(w *harness.DBWorld, procedure string, before, after []string, patterns ...string) {
	w.T.Helper()
	var differences []string
	for _, line := range slices.Concat(before, after) {
		switch {
		case !slices.Contains(after, line):
			differences = append(differences, "-"+line)
		case !slices.Contains(before, line):
			differences = append(differences, "+"+line)
		}
	}
	for _, pattern := range patterns {
		matches := regexp.MustCompile("^" + pattern).MatchString
		if !slices.ContainsFunc(differences, matches) {
			w.T.Errorf("%s does not make the difference %q, which the guide lists", procedure, pattern)
		}
		differences = slices.DeleteFunc(differences, matches)
	}
	if len(differences) > 0 {
		w.T.Errorf("%s makes differences that the guide does not list:\n%s", procedure, strings.Join(differences, "\n"))
	}
}

// newLogin returns the login of a new run of exec, and a session of it.
func newLogin(b *harness.Broker, w *harness.DBWorld, name string) (l harness.DBLogin, _ harness.SQLSession) {
	w.T.Helper()
	value := b.Sh("countersign-agent exec --secret database/%s=LOGIN --on-change none -- printenv LOGIN", name)
	w.Must(json.Unmarshal([]byte(value), &l))
	return l, w.Db.Session(l.Username, l.Password, "shop")
}

// procedures follows the guide's procedures on a database that begins with one group.
type procedures struct {
	*harness.DBWorld
	shell *harness.Broker
	root  harness.SQLSession
}

func newProcedures(b *harness.Broker, w *harness.DBWorld) *procedures {
	w.Db.Root("ALTER ROLE app RENAME TO shop_app")
	addShop(w, "--group", "shop_app")
	return &procedures{w, b, w.Db.Session("root", "", "shop")}
}

func (p *procedures) session(name string) harness.SQLSession {
	_, session := newLogin(p.shell, p.DBWorld, name)
	return session
}

func (p *procedures) runFile(name string) { p.Db.Ask(p.root, guideSQL(p.DBWorld, name)) }

// job returns the command line that runs one of the server's own clients with a new login.
func (p *procedures) job(name, command string) string {
	return fmt.Sprintf(`PATH=%s:$PATH countersign-agent exec --secret 'database/%s#url=URL' --on-change none -- `+
		`sh -c '%s -d "$URL"'`, p.Db.File("bin"), name, command)
}

func (p *procedures) moveToTwoGroups() {
	p.runFile("owner-group.sql")
	p.Db.Ask(p.root, "ALTER ROLE countersign_owner PASSWORD $$"+harness.BrokerPassword+"$$")
	p.MustAdmin(p.Db.AddWithoutCA("shop-owner", "--user", "countersign_owner", "--group", "shop_owner",
		"--act-as-group", "--no-tls")...)
	p.shell.Allow("database/shop-owner", "read")
	p.runFile("move.sql")
}

func (p *procedures) moveToOneGroup() {
	p.runFile("one-group.sql")
	p.MustAdmin("database", "update", "shop", "--act-as-group")
	p.MustAdmin("database", "delete", "shop-owner", "--confirm", "shop-owner")
	p.Shows(false, "shop-owner", "database", "list")
}

// compare requires that a procedure changes the privileges of the application's next login only as listed.
func (p *procedures) compare(name string, procedure func(), listed ...string) {
	p.T.Helper()
	statements := []string{
		"SELECT count(*) FROM orders", "SELECT count(*) FROM tenants", "SELECT count(*) FROM tenant_rates",
		"SELECT count(*) FROM notes", "SELECT count_tenants('good')", "INSERT INTO orders DEFAULT VALUES",
		"INSERT INTO tenants VALUES (2)", `INSERT INTO "Back office".events DEFAULT VALUES`, "DELETE FROM log",
		"TRUNCATE orders RESTART IDENTITY", "ALTER TABLE orders ADD note text", "REFRESH MATERIALIZED VIEW totals",
		"SELECT lo_get(4242)", "SELECT lo_put(4242, 0, 'y')", "SELECT lo_unlink(4242)", "CREATE TEMP TABLE mine ()",
		"SET LOCAL row_security = off; TABLE orders", "SELECT 1 / (current_user = 'shop_app')::int",
	}
	before := privilegesOf(p.DBWorld, p.session("shop"), statements...)
	procedure()
	wantDifferences(p.DBWorld, name, before, privilegesOf(p.DBWorld, p.session("shop"), statements...), listed...)
}

func TestDatabaseProcedures(t *testing.T) {
	harness.Slow(t)
	onBothVersions(t, func(b *harness.Broker, w *harness.DBWorld) {
		p, db := newProcedures(b, w), w.Db
		schema, err := os.ReadFile("testdata/migrations/owned.sql")
		w.Must(err)
		db.Ask(p.root, string(schema))
		query := strings.TrimSuffix(guideSQL(w, "review.sql"), ";\n")
		const want = "SECURITY DEFINER routine count_tenants(mood), large objects, materialized view totals, " +
			"restrictive policy on notes, row security on notes, row security on orders"
		if got := db.Ask(p.root, "SELECT array_to_string(ARRAY("+query+"), ', ')"); got != want {
			w.T.Errorf("the guide's query finds %q, want %q", got, want)
		}
		p.compare("rotating the password", func() { w.MustAdmin("database", "rotate", "shop") })
		p.compare("setting up PgBouncer", func() { p.runFile("pgbouncer.sql") })
		p.compare("acting as the group", func() { w.MustAdmin("database", "update", "shop", "--act-as-group") },
			`\+.*current_user`)
		w.MustAdmin("database", "update", "shop", "--act-as-group=false")

		ownersOnly := []string{
			"(CREATE|TRIGGER|REFERENCES) on", "ALTER TABLE", "TRUNCATE orders RESTART", "SELECT lo_unlink",
			"SET LOCAL row_security", ".* notes: 3",
		}
		if db.Root("SELECT current_setting('server_version_num')::int < 170000") == "t" { // there is no MAINTAIN
			ownersOnly = append(ownersOnly, "REFRESH")
		}
		lost, gained := []string{`\+.* notes: 2`}, []string{"-.* notes: 2", `\+.*current_user`}
		for _, pattern := range ownersOnly {
			lost, gained = append(lost, "-"+pattern), append(gained, `\+`+pattern)
		}
		p.compare("the move to two groups", p.moveToTwoGroups, lost...)
		w.Warns("use large objects")
		p.compare("a later migration", func() { db.Ask(p.session("shop-owner"), "CREATE TABLE later ()") },
			`\+(SELECT|INSERT|UPDATE|DELETE) on later`)
		p.compare("the move to one group", p.moveToOneGroup, append(gained, `\+TRUNCATE on later`)...)
		p.compare("forcing row security", func() { db.Ask(p.root, "ALTER TABLE orders FORCE ROW LEVEL SECURITY") },
			"-.* orders", `\+.* orders: 0`)
		p.runFile("move.sql") // the first move has left nothing that is in the way
	})
}

func TestDatabaseOfAnOldAccount(t *testing.T) {
	harness.Slow(t)
	onBothVersions(t, func(b *harness.Broker, w *harness.DBWorld) {
		db := w.Db
		db.Root(`CREATE ROLE shop LOGIN PASSWORD 'p'; ALTER DATABASE shop OWNER TO shop;
			REVOKE ALL ON DATABASE shop FROM PUBLIC`)
		db.Root("CREATE DATABASE reports OWNER shop")
		p, old := &procedures{w, b, db.Session("root", "", "shop")}, db.Session("shop", "p", "shop")
		db.Ask(old, `CREATE TABLE orders (id serial); INSERT INTO orders DEFAULT VALUES; CREATE TABLE log ();
			ALTER TABLE orders ENABLE ROW LEVEL SECURITY; REVOKE DELETE ON log FROM shop`)
		statements := []string{"SELECT count(*) FROM orders", "ALTER TABLE orders ADD note text", "CREATE TABLE t ()"}
		before := privilegesOf(w, old, statements...)

		p.runFile("app-group.sql")
		p.runFile("owner-group.sql")
		db.Root("ALTER ROLE countersign PASSWORD $$" + harness.BrokerPassword + "$$")
		const problem = "cannot use any of the database's tables"
		w.Refuses(problem, db.Add("shop", "--user", "countersign", "--group", "shop_app", "--strict")...)
		addShop(w, "--user", "countersign", "--group", "shop_app")
		w.Finds(problem)

		db.Root("ALTER ROLE shop NOINHERIT")
		_, err := p.root(guideSQL(w, "account.sql"))
		if err == nil || !strings.Contains(err.Error(), "ALTER ROLE shop INHERIT") {
			w.T.Fatalf("moving the tables of an account with NOINHERIT: %v, want a refusal with the cure", err)
		}
		db.Root("ALTER ROLE shop INHERIT")

		move := func() {
			p.runFile("account.sql")
			p.runFile("move.sql")
		}
		move()
		wantDifferences(w, "the move", before, privilegesOf(w, db.Session("shop", "p", "shop"), statements...))
		wantDifferences(w, "a login", before, privilegesOf(w, p.session("shop"), statements...),
			"-(CREATE|TRIGGER|REFERENCES|ALTER) ")
		w.MustAdmin("check")
		if got := db.Root(`SELECT string_agg(datdba::regrole::text, ' ' ORDER BY datname) FROM pg_database
			WHERE datname IN ('reports', 'shop')`); got != "shop root" {
			w.T.Errorf("the databases reports and shop belong to %q, want the old account and the administrator", got)
		}

		db.Ask(old, "CREATE TABLE later ()")
		move()
		db.Ask(p.session("shop"), "TABLE later")
	})
}

func TestDatabaseMovesInOneTransaction(t *testing.T) {
	harness.Slow(t)
	b, w := newJobWorld(t, dblogin.PostgreSQL)
	w.Db.Root("CREATE ROLE shop LOGIN PASSWORD 'p'; ALTER DATABASE shop OWNER TO shop")
	old := w.Db.Session("shop", "p", "shop")
	w.Db.Ask(old, "CREATE TABLE orders (id serial)")

	runGuidePsql(b, w, "root", "-f move.sql")
	w.Db.Root("ALTER ROLE countersign PASSWORD $$" + harness.BrokerPassword + "$$")
	addShop(w, "--user", "countersign", "--group", "shop_app")
	_, login := newLogin(b, w, "shop")
	for _, session := range []harness.SQLSession{old, login} {
		w.Db.Ask(session, "INSERT INTO orders DEFAULT VALUES")
	}
	denied(w, login, "CREATE TABLE mine ()")
}

// TestDatabaseOfTheFirstSuperuser has tables that REASSIGN OWNED cannot move.
func TestDatabaseOfTheFirstSuperuser(t *testing.T) {
	harness.Slow(t)
	onBothVersions(t, func(b *harness.Broker, w *harness.DBWorld) {
		db := w.Db
		p := &procedures{w, b, db.Session("root", "", "shop")}
		db.Ask(p.root, `ALTER DATABASE shop OWNER TO root; REVOKE ALL ON DATABASE shop FROM PUBLIC;
			CREATE TABLE orders (id serial)`)

		p.runFile("app-group.sql")
		db.Root("ALTER ROLE countersign PASSWORD $$" + harness.BrokerPassword + "$$")
		p.runFile("grants.sql")
		addShop(w, "--user", "countersign", "--group", "shop_app")

		db.Ask(p.root, "CREATE TABLE later (id serial)")
		db.Ask(p.session("shop"), "INSERT INTO orders DEFAULT VALUES; INSERT INTO later DEFAULT VALUES")
		w.MustAdmin("check")
	})
}

func TestDatabaseRestoreKeepsPrivileges(t *testing.T) {
	harness.Slow(t)
	onBothVersions(t, func(b *harness.Broker, w *harness.DBWorld) {
		p := newProcedures(b, w)
		p.moveToTwoGroups()
		owner := p.session("shop-owner")
		w.Db.Ask(owner, `CREATE TABLE orders (id serial); CREATE TABLE log (); CREATE SCHEMA private;
			CREATE SEQUENCE invoices; REVOKE UPDATE, DELETE ON log FROM shop_app;
			REVOKE ALL ON SCHEMA private FROM shop_app; REVOKE ALL ON invoices FROM shop_app`)
		w.Db.Ask(owner, `ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT TRUNCATE ON TABLES TO shop_app;
			ALTER DEFAULT PRIVILEGES GRANT TRIGGER ON TABLES TO PUBLIC`)
		w.Db.Ask(p.root, `ALTER ROLE shop_app IN DATABASE shop SET work_mem = '6MB';
			REVOKE TEMP ON DATABASE shop FROM PUBLIC, shop_app`)
		live, _ := newLogin(b, w, "shop")
		b.Sh("%s", p.job("shop-owner", "pg_dump -Fc -f shop.dump"))

		tools := fmt.Sprintf("export PATH=%s:$PATH PGHOST=127.0.0.1 PGPORT=%s; ", w.Db.File("bin"), w.Db.Port())
		if dump := b.Sh("%s pg_restore --create -f - shop.dump", tools); strings.Contains(dump, live.Username) {
			w.T.Errorf("the dump names the login %s, want only the groups", live.Username)
		}
		b.Sh("cat >before-restore.sql <<'END'\n%sEND", guideSQL(w, "before-restore.sql"))
		asJob := func() {
			b.Sh("%s countersign-agent exec --secret 'database/shop-owner#url=DATABASE_URL' --on-change none -- "+
				"sh -ec '%s'", tools, guideBlock(w, "-f before-restore.sql"))
		}
		dropDatabase := func() { w.Db.Root("DROP DATABASE shop WITH (FORCE)") }

		p.compare("the restore in place", asJob)
		p.compare("the restore by a superuser", func() {
			dropDatabase()
			b.Sh("%s PGUSER=root %s", tools, guideBlock(w, "pg_restore --create"))
		})
		if got := w.Db.Ask(p.session("shop"), "SHOW work_mem"); got != "6MB" {
			w.T.Errorf("after the restore, a login has the work_mem %s, want 6MB", got)
		}
		p.compare("the restore into an empty database", func() {
			dropDatabase()
			w.Db.Root("CREATE ROLE admin LOGIN CREATEROLE PASSWORD 'p'; GRANT shop_owner TO admin WITH ADMIN OPTION")
			w.Db.Root("CREATE DATABASE shop OWNER admin")
			runGuidePsql(b, w, "admin", "-f empty-database.sql")
			asJob()
		})
		// This also shows that the restores have brought the default privileges back.
		p.compare("a restore without the guide's SQL",
			func() { b.Sh("%s", p.job("shop-owner", "pg_restore --clean --single-transaction shop.dump")) },
			`\+.* log`, `\+.* private`, `\+.* invoices`, `\+(TRUNCATE|TRIGGER) on orders`)
	})
}

func TestDatabaseLoginDroppedByHand(t *testing.T) {
	harness.Slow(t)
	b, w := newJobWorld(t, dblogin.PostgreSQL)
	addShop(w)
	_, peer := newLogin(b, w, "shop")
	l, session := newLogin(b, w, "shop")
	w.Db.Root("ALTER ROLE broker NOLOGIN") // so that the leader hands nothing over
	w.Db.Ask(session, `CREATE TABLE log (); REVOKE DELETE ON log FROM app;
		CREATE POLICY own ON log TO CURRENT_USER USING (true)`)
	const policies = "SELECT count(*) FROM pg_policy"
	before := privilegesOf(w, peer, policies)
	w.Db.Ask(w.Db.Session("root", "", "shop"),
		fmt.Sprintf("REASSIGN OWNED BY %s TO app; DROP OWNED BY %[1]s; DROP ROLE %[1]s", l.Username))
	wantDifferences(w, "dropping a login", before, privilegesOf(w, peer, policies), `\+DELETE on log`, ".*pg_policy")
}

func TestDatabaseLargeObjects(t *testing.T) {
	harness.Slow(t)
	onBothVersions(t, func(b *harness.Broker, w *harness.DBWorld) {
		p, db := newProcedures(b, w), w.Db
		p.moveToTwoGroups()
		one, two := p.session("shop"), p.session("shop")
		db.Ask(p.root, "SELECT lo_create(1)") // which is not the application's
		w.Shows(false, "large objects", "check")
		db.Ask(p.root, "SELECT lo_unlink(1)")

		db.Ask(one, "SELECT lo_create(2)")
		denied(w, two, "SELECT lo_get(2)")
		w.Finds("one group with --act-as-group")

		p.moveToOneGroup()
		one, two = p.session("shop"), p.session("shop")
		db.Ask(one, "SELECT lo_create(3)")
		db.Ask(two, "SELECT lo_get(2), lo_get(3), lo_unlink(3)")
		b.Sh("%s", p.job("shop", "pg_dump -f dump"))
		w.Shows(false, "large objects", "check")

		// One group without --act-as-group must not be advised to move to two.
		w.MustAdmin("database", "update", "shop", "--act-as-group=false")
		w.Warns("the application has large objects")
	})
}
