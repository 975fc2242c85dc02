//go:build integration

package secrets

import (
	"encoding/json"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

func TestDatabaseSetUp(t *testing.T) {
	for _, engine := range []string{dblogin.PostgreSQL, harness.PostgreSQL18} {
		t.Run(engine, func(t *testing.T) {
			if engine == harness.PostgreSQL18 {
				harness.Slow(t)
			}
			w := newDBWorld(t, engine)
			w.Db.Root(`CREATE ROLE app; ALTER DATABASE shop OWNER TO app;
				ALTER ROLE broker CREATEROLE CREATEDB; GRANT app TO broker WITH ADMIN OPTION`)
			tellsATriggerFromARefusal(w)
			seesAGrantInAnotherDatabase(w)
			comparesLoginsWithNewOnes(w)
			endsALoginThatClosesItsDatabase(w)
			reportsALoginWithoutALease(w)
			reportsTheSessionOfADroppedLogin(w)
			worksWithAnEventTrigger(w)
			adviceCorrectsTheSetUp(w)
		})
	}
}

func tellsATriggerFromARefusal(w *harness.DBWorld) {
	s, err := dblogin.Open(w.Ctx, dblogin.Target{
		Engine: dblogin.PostgreSQL, Address: "127.0.0.1:" + w.Db.Port(), Database: "shop", User: "broker", Group: "app",
		NoTLS: true,
	}, harness.BrokerPassword)
	w.Must(err)
	defer s.Close()
	root := w.Db.Session("root", "", "shop")

	for _, tag := range []string{"ALTER POLICY", "REVOKE"} {
		id := dblogin.NewID()
		w.Must(s.Claim(w.Ctx, id))
		w.Must(s.Create(w.Ctx, dblogin.Login{Password: dblogin.NewPassword(), Life: time.Hour, Connections: 1}))

		// The management account cannot use the schema "closed", so it has to skip the REVOKE there.
		w.Db.Ask(root, strings.NewReplacer("$login", dblogin.Username(id), "$tag", tag).Replace(`
			CREATE SCHEMA closed; GRANT CREATE ON SCHEMA closed TO app;
			CREATE TABLE closed.ledger(); ALTER TABLE closed.ledger OWNER TO $login;
			CREATE TABLE ledger(); ALTER TABLE ledger OWNER TO $login;
			GRANT ALL ON ledger, closed.ledger TO app; REVOKE DELETE ON ledger, closed.ledger FROM $login;
			CREATE POLICY own ON ledger TO $login USING (true);
			CREATE FUNCTION closed.f() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE undefined_table; END $$;
			CREATE EVENT TRIGGER fail ON ddl_command_end WHEN TAG IN ('$tag') EXECUTE FUNCTION closed.f()`))
		if s.Drop(w.Ctx, id) == nil {
			w.T.Errorf("the login was dropped although a trigger fails on %s", tag)
		}

		w.Db.Ask(root, "DROP EVENT TRIGGER fail")
		w.Must(s.Drop(w.Ctx, id))
		if w.Db.Ask(root, `SELECT count(*) FROM pg_policies WHERE tablename = 'ledger' AND roles = '{app}'
			AND NOT has_table_privilege('app', 'ledger', 'DELETE')`) != "1" {
			w.T.Errorf("a failing trigger on %s made the group lose the policy or the REVOKE", tag)
		}
		w.Db.Ask(root, "DROP TABLE ledger; DROP SCHEMA closed CASCADE")
	}
}

// The schema "public" has the same OID in every database, but the group can create objects in only one of them.
func seesAGrantInAnotherDatabase(w *harness.DBWorld) {
	s, err := dblogin.Open(w.Ctx, dblogin.Target{
		Engine: dblogin.PostgreSQL, Address: "127.0.0.1:" + w.Db.Port(), Database: "shop", User: "broker", Group: "app",
		NoTLS: true,
	}, harness.BrokerPassword)
	w.Must(err)
	defer s.Close()
	id := dblogin.NewID()
	w.Must(s.Claim(w.Ctx, id))
	w.Must(s.Create(w.Ctx, dblogin.Login{Password: dblogin.NewPassword(), Life: time.Hour, Connections: 1}))

	other := w.Db.Session("root", "", "postgres")
	w.Db.Ask(other, "GRANT CREATE ON SCHEMA public TO "+dblogin.Username(id))
	if got, err := s.Compare(w.Ctx, id); err != nil || got != dblogin.OtherRights {
		w.T.Errorf("after a grant in another database, the difference is %q (%v), want other rights", got, err)
	}

	w.Db.Ask(other, "REVOKE CREATE ON SCHEMA public FROM "+dblogin.Username(id))
	w.Must(s.Drop(w.Ctx, id))
}

func comparesLoginsWithNewOnes(w *harness.DBWorld) {
	s, err := dblogin.Open(w.Ctx, dblogin.Target{
		Engine: dblogin.PostgreSQL, Address: "127.0.0.1:" + w.Db.Port(), Database: "shop", User: "broker", Group: "app",
		NoTLS: true,
	}, harness.BrokerPassword)
	w.Must(err)
	defer s.Close()
	root := w.Db.Session("root", "", "shop")
	try := func(change string, want bool) {
		id := dblogin.NewID()
		w.Must(s.Claim(w.Ctx, id))
		w.Must(s.Create(w.Ctx, dblogin.Login{Password: dblogin.NewPassword(), Life: time.Hour, Connections: 1}))
		w.Db.Ask(root, strings.ReplaceAll(change, "$login", dblogin.Username(id)))
		if got, err := s.Compare(w.Ctx, id); err != nil || (got == dblogin.NoDifference) != want {
			w.T.Errorf("after %s, the difference is %q (%v), want none: %v", change, got, err, want)
		}
		w.Must(s.Extend(w.Ctx, id, time.Hour))
		if strings.Contains(change, "EVENT TRIGGER") { // it would prevent the login's drop
			w.Db.Ask(root, "DROP EVENT TRIGGER fail")
		}
		w.Must(s.Drop(w.Ctx, id))
	}

	// This trigger runs only when the group loses its last default privilege.
	w.Db.Ask(root, "ALTER DEFAULT PRIVILEGES FOR ROLE app GRANT SELECT ON TABLES TO PUBLIC")
	try(`ALTER DEFAULT PRIVILEGES FOR ROLE $login REVOKE SELECT ON TABLES FROM PUBLIC;
		CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE undefined_table; END $$;
		CREATE EVENT TRIGGER fail ON sql_drop EXECUTE FUNCTION audit()`, false)
	if w.Db.Ask(root, "SELECT count(*) FROM pg_default_acl WHERE defaclrole = 'app'::regrole") != "0" {
		w.T.Error("the group did not get the login's REVOKE after the trigger was removed")
	}

	try("ALTER ROLE app CREATEDB", false)
	try("ALTER ROLE app NOCREATEDB", false)
	try("ALTER ROLE app SET search_path = public, \"$user\"", false)
	try("ALTER DEFAULT PRIVILEGES FOR ROLE app GRANT SELECT ON TABLES TO PUBLIC", false)
	try("GRANT pg_monitor TO $login", false)
	for _, attribute := range []string{"CREATEDB", "CREATEROLE", "NOINHERIT"} {
		try("ALTER ROLE $login "+attribute, false)
	}
	try("GRANT app TO $login WITH ADMIN OPTION", false)
	try("CREATE TABLE own (); ALTER TABLE own OWNER TO app; GRANT ALL ON own TO $login", true)
	try("GRANT ALL ON SCHEMA public TO $login", true)
	try("GRANT pg_monitor TO app", true)
	try("ALTER DEFAULT PRIVILEGES FOR ROLE $login GRANT INSERT ON TABLES TO PUBLIC", true)
	try(`ALTER DEFAULT PRIVILEGES FOR ROLE $login GRANT UPDATE ON TABLES TO PUBLIC;
		CREATE FUNCTION fail() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;
		CREATE EVENT TRIGGER fail ON ddl_command_end EXECUTE FUNCTION fail()`, false)

	// Release 0.5.0 gave a login default privileges even if its group could not create objects.
	const oldDefaults = "ALTER DEFAULT PRIVILEGES FOR ROLE $login GRANT SELECT ON TABLES TO PUBLIC"
	w.Db.Ask(root, "ALTER DATABASE shop OWNER TO CURRENT_USER")
	try(oldDefaults, true)
	try(oldDefaults+"; ALTER ROLE app SET statement_timeout = '30s'", false)
	try(oldDefaults+"; ALTER DATABASE shop OWNER TO app", false)

	w.Must(s.ActAsGroup())
	try("ALTER DEFAULT PRIVILEGES FOR ROLE app REVOKE ALL ON TABLES FROM PUBLIC", true)
	try("ALTER ROLE app RESET ALL", false)
	if w.Db.Has("cs%") {
		w.T.Error("a role is left after the comparisons, want none")
	}
}

func endsALoginThatClosesItsDatabase(w *harness.DBWorld) {
	addShop(w, "--act-as-group")
	entry := w.Entry("1")
	l, session := w.Login("shop", "1")
	w.Db.Ask(session, "DISCARD ALL") // as connection pools do
	owner := w.Db.Ask(session, "CREATE TABLE t (); SELECT tableowner FROM pg_tables WHERE tablename = 't'")
	if owner != "app" {
		w.T.Errorf("a new table belongs to %s, want app", owner)
	}
	if got := w.Db.Root("SELECT pg_has_role('broker', '" + l.Username + "', 'MEMBER WITH ADMIN OPTION')"); got != "t" {
		w.T.Errorf("the management account has the ADMIN OPTION: %s, want it for the sake of pg_upgrade", got)
	}
	w.Db.Ask(session, "ALTER DATABASE shop CONNECTION LIMIT 0")
	w.MustAdmin("entry", "delete", entry)
	eventuallyFails(w, session, "SELECT 1")
	w.Db.Root("ALTER DATABASE shop CONNECTION LIMIT -1")
	w.Ended(l, session)
}

func reportsALoginWithoutALease(w *harness.DBWorld) {
	l := harness.DBLogin{Username: dblogin.Username(dblogin.NewID())}
	w.Db.Root(fmt.Sprintf("CREATE ROLE %s LOGIN PASSWORD 'p' IN ROLE app ADMIN broker", l.Username))
	session := w.Db.Session(l.Username, "p", "shop")
	w.Db.Ask(session, "SET ROLE app")
	for _, change := range []string{
		"ALTER ROLE %s VALID UNTIL 'infinity'", "ALTER ROLE %s VALID UNTIL '2020-01-01'", "ALTER ROLE %s NOLOGIN",
		"REVOKE app FROM %s",
	} {
		w.Db.Root(fmt.Sprintf(change, l.Username))
		w.Db.Ask(session, "SELECT count(*) FROM t")
		w.Finds(l.Username)
	}
	w.MustAdmin("database", "resume", "shop", "--end-unknown")
	w.Ended(l, session)
}

func reportsTheSessionOfADroppedLogin(w *harness.DBWorld) {
	user := dblogin.Username(dblogin.NewID())
	w.Db.Root("CREATE ROLE " + user + " LOGIN PASSWORD 'p' IN ROLE app")
	session := w.Db.Session(user, "p", "shop")
	w.Db.Ask(session, "SET ROLE app")
	w.Db.Root("DROP ROLE " + user)
	w.Db.Ask(session, "SELECT count(*) FROM t")
	w.Finds("dropped role")

	// adviceCorrectsTheSetUp later shows that the warning is gone.
	cure := regexp.MustCompile("SELECT pg_terminate_backend[^;]*").FindString(addShop(w, "--replace", "-o", "json"))
	w.Db.Ask(w.Db.Session("root", "", "shop"), cure)
	eventuallyFails(w, session, "SELECT 1")
}

// The trigger fails for the management account, whose search_path lacks the trigger's table.
func worksWithAnEventTrigger(w *harness.DBWorld) {
	root := w.Db.Session("root", "", "shop")
	w.Db.Ask(root, `CREATE TABLE changes (what text);
		CREATE FUNCTION note() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
			AS $$ BEGIN INSERT INTO changes VALUES (tg_tag); END $$;
		CREATE EVENT TRIGGER note ON ddl_command_end EXECUTE FUNCTION note()`)
	addShop(w, "--replace")
	entry := w.Entry("3")
	l, session := w.Login("shop", "3")
	w.Db.Ask(session, "CREATE TABLE migrated ()")
	w.MustAdmin("entry", "delete", entry)
	w.Ended(l, session)

	// A login that will own objects does without default privileges, unless that would give PUBLIC more.
	owning := w.Db.AddWithoutCA("shop", "--group", "app", "--no-tls", "--replace", "--act-as-group=false")
	w.Db.Ask(root, "ALTER DEFAULT PRIVILEGES FOR ROLE app REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC")
	w.Refuses("public.note()", owning...)
	w.Db.Ask(root, "ALTER DEFAULT PRIVILEGES FOR ROLE app GRANT EXECUTE ON FUNCTIONS TO PUBLIC")
	migratesAsItself(w, root, "4", true)

	// This trigger lets a login get default privileges, but would keep it from being dropped.
	w.Db.Ask(root, `ALTER FUNCTION note SET search_path = public, pg_temp;
		CREATE FUNCTION forbid() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no drops'; END $$;
		CREATE EVENT TRIGGER forbid ON sql_drop EXECUTE FUNCTION forbid()`)
	migratesAsItself(w, root, "5", true)

	w.Db.Ask(root, "DROP EVENT TRIGGER forbid")
	migratesAsItself(w, root, "6", false)

	keepsChangedDefaultsUntilTheTriggerWorks(w, root)
}

func keepsChangedDefaultsUntilTheTriggerWorks(w *harness.DBWorld, root harness.SQLSession) {
	w.Db.Ask(root, "ALTER FUNCTION note RESET search_path")
	migrationEntry, nextEntry := w.Entry("7"), w.Entry("8")
	migration, session := w.Login("shop", "7")
	w.Db.Ask(session, "ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC")
	w.Db.Ask(session, "ALTER ROLE CURRENT_USER SET work_mem = '9MB'")

	// Each new login begins with an attempt at the handover.
	next, nextSession := w.Login("shop", "8")
	if got := w.Db.Ask(nextSession, "SHOW work_mem"); got != "9MB" {
		w.T.Errorf("the next login's work_mem is %s, want the migration's 9MB despite the trigger", got)
	}
	w.MustAdmin("entry", "delete", nextEntry)
	w.Ended(next, nextSession)

	w.Db.Ask(root, "ALTER FUNCTION note SET search_path = public, pg_temp")
	w.MustAdmin("entry", "delete", migrationEntry)
	w.Ended(migration, session)
	const query = "SELECT count(*) FROM pg_default_acl WHERE defaclrole = 'app'::regrole AND defaclobjtype = 'f'"
	if w.Db.Ask(root, query) != "1" {
		w.T.Error("the group did not get the migration's REVOKE, so PUBLIC can call its new functions")
	}
	w.Db.Ask(root, "ALTER DEFAULT PRIVILEGES FOR ROLE app GRANT EXECUTE ON FUNCTIONS TO PUBLIC")
}

// migratesAsItself adds the database without --act-as-group, and follows a login that creates a table to its end.
func migratesAsItself(w *harness.DBWorld, root harness.SQLSession, workload string, triggerFails bool) {
	out := addShop(w, "--replace", "--act-as-group=false", "-o", "json")
	if strings.Contains(out, "event trigger fails") != triggerFails {
		w.T.Errorf("database add printed %s, want a warning of the trigger: %t", out, triggerFails)
	}

	entry, table := w.Entry(workload), "migrated"+workload
	l, session := w.Login("shop", workload)
	lacksDefaults := w.Db.Ask(root,
		"SELECT (count(*) = 0)::text FROM pg_default_acl WHERE defaclrole = '"+l.Username+"'::regrole")
	if lacksDefaults != fmt.Sprint(triggerFails) {
		w.T.Errorf("the login lacks default privileges: %s, want %t", lacksDefaults, triggerFails)
	}
	w.Db.Ask(session, "CREATE TABLE "+table+" (id serial); GRANT SELECT ON "+table+" TO pg_monitor")

	w.MustAdmin("entry", "delete", entry)
	w.Ended(l, session)
	if got := w.Db.Ask(root, "SELECT has_table_privilege('app', '"+table+"', 'INSERT')"); got != "t" {
		w.T.Errorf("the group may write the dropped login's table: %s, want t", got)
	}
}

func adviceCorrectsTheSetUp(w *harness.DBWorld) {
	db := w.Db
	warnings := func(flag string) string {
		var out struct{ Warnings []string }
		w.Must(json.Unmarshal([]byte(addShop(w, "--replace", "-o", "json", flag)), &out))
		return strings.Join(out.Warnings, "\n")
	}
	db.Root("ALTER DATABASE shop CONNECTION LIMIT 9")
	w.Finds("CONNECTION LIMIT 9")
	problems := []string{"no reserved connection", "owns the database", "can create objects"}
	if before16(db) {
		db.Root("REVOKE ADMIN OPTION FOR app FROM broker")
		db.Restart("--max_connections=15")
		problems = append(problems, "lacks ADMIN OPTION")
	} else {
		db.Restart("--max_connections=15", "--reserved_connections=5")
	}
	advice := warnings("--act-as-group=false")
	for _, problem := range problems {
		w.Warns(problem)
		if !strings.Contains(advice, problem) {
			w.T.Errorf("the warnings are %q, want %q", advice, problem)
		}
	}
	root := db.Session("root", "", "shop")
	for _, statement := range regexp.MustCompile("`(.*;)`").FindAllStringSubmatch(advice, -1) {
		db.Ask(root, statement[1])
	}
	left := warnings("--act-as-group")
	if before16(db) { // it cannot reserve a connection
		if !strings.Contains(left, "Upgrade to PostgreSQL 16") || strings.Contains(left, "\n") {
			w.T.Errorf("after following the advice, the warnings are %q, want only the advice to upgrade", left)
		}
		return
	}
	if left != "" {
		w.T.Errorf("after following the advice, the warnings are %q, want none", left)
	}

	entry := w.Entry("2")
	l, session := w.Login("shop", "2")
	db.Ask(session, "CREATE TABLE still_allowed ()")
	var full error
	for full == nil {
		var end func()
		_, end, full = db.Open(l.Username, l.Password, "shop")
		w.T.Cleanup(end)
	}
	if !strings.Contains(fmt.Sprint(full), "53300") {
		w.T.Errorf("the last connection fails with %v, want too_many_connections", full)
	}
	w.MustAdmin("entry", "delete", entry)
	w.Ended(l, session)
}
