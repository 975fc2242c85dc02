//go:build integration

package secrets

import (
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

func denied(w *harness.DBWorld, session harness.SQLSession, query string) {
	w.T.Helper()
	if _, err := session(query); !strings.Contains(fmt.Sprint(err), "permission denied") {
		w.T.Errorf("%s: got %v, want permission denied", query, err)
	}
}

// refusesPowerfulGroups gives each power to a role of which the group is only a member.
func refusesPowerfulGroups(w *harness.DBWorld) {
	db := w.Db
	grants := []string{"ALL ON `%`.* TO X", "INSERT ON `m_sql`.* TO X", "FILE ON *.* TO X", "CREATE USER ON *.* TO X"}
	if db.Engine == dblogin.PostgreSQL {
		grants = []string{
			"pg_execute_server_program TO X", "pg_write_server_files TO X", "pg_monitor TO X WITH ADMIN OPTION",
		}
		// These roles have no attribute that shows their power: a managed server recognizes them by name.
		for _, admin := range []string{"rds_superuser", "cloudsqlsuperuser", "azure_pg_admin"} {
			db.Root("CREATE ROLE " + admin)
			grants = append(grants, admin+" TO X")
		}
	}
	for _, grant := range grants {
		db.Root("CREATE ROLE X")
		db.Root("GRANT " + grant)
		db.Root("GRANT X TO " + db.Group())
		w.Refuses("keep access after its lease expires", db.Add("shop", "--skip-login-test")...)
		db.Root("DROP ROLE X")
	}
}

// endsUnknownLogins leaves a login without a lease, as a restore does with those that were made after the backup.
func endsUnknownLogins(w *harness.DBWorld) {
	w.MustAdmin(w.Db.Add("lost")...)
	entry := w.Entry("9")
	known, kept := w.Login("shop", "9")
	unknown, session := w.Login("lost", "9")
	if out := w.MustAdmin("database", "resume", "shop", "-o", "json"); strings.Contains(out, "may still work") {
		w.T.Errorf("every login has a lease: %s", out)
	}
	w.MustAdmin("database", "delete", "lost", "--confirm", "lost", "--abandon")
	w.Shows(false, unknown.Username, "database", "leases")
	w.Shows(true, "including "+unknown.Username+".", "database", "resume", "shop", "-o", "json")
	w.Db.Ask(session, "SELECT 1")
	w.MustAdmin("database", "resume", "shop", "--end-unknown")
	w.Ended(unknown, session)
	w.Db.Ask(kept, "SELECT 1")
	w.MustAdmin("entry", "delete", entry)
	w.Ended(known, kept)
}

func TestDatabaseRightsEnd(t *testing.T) {
	for _, engine := range []string{dblogin.PostgreSQL, harness.PostgreSQL18} {
		t.Run(engine, func(t *testing.T) { testRightsEnd(newDBWorld(t, engine)) })
	}
}

func testRightsEnd(w *harness.DBWorld) {
	db, replica := w.Db, w.Db.Replica()
	db.Empower()
	before16 := db.Root("SELECT current_setting('server_version_num')::int < 160000") == "t"
	root, defaults := db.Session("root", "", "shop"), "ALTER DEFAULT PRIVILEGES FOR ROLE "+db.Group()
	db.Ask(root, "CREATE ROLE reader; "+defaults+" IN SCHEMA public GRANT SELECT ON TABLES TO reader")
	db.Ask(root, defaults+" REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC")
	w.MustAdmin(db.Add("shop")...)
	entry, others := w.Entry("1"), w.Entry("2")

	// What a login creates can be used by the others at once, and altered by the next.
	early, peer := w.Login("shop", "2")
	first, session := w.Login("shop", "1")
	db.Ask(session, "CREATE TABLE cards (n serial); CREATE FUNCTION f() RETURNS int RETURN 1")
	db.Ask(peer, "INSERT INTO cards DEFAULT VALUES; SELECT f()")
	db.Ask(root, "SET ROLE reader; TABLE cards")
	denied(w, root, "SELECT f()")
	_, next := w.Login("shop", "2")
	db.Ask(next, "ALTER TABLE cards ADD note text")

	reading := replica.Session(first.Username, first.Password, "shop")
	switched := replica.Session(first.Username, first.Password, "shop")
	if db.Ask(reading, "TABLE cards"); before16 {
		db.Ask(switched, "SET ROLE "+db.Group())
	} else {
		denied(w, switched, "SET ROLE "+db.Group())
	}

	// Only the prepared transaction that locks the login is rolled back.
	db.Ask(session, "BEGIN; INSERT INTO cards DEFAULT VALUES; PREPARE TRANSACTION 'order'")
	elsewhere := db.Session(first.Username, first.Password, "postgres")
	if db.Ask(elsewhere, "BEGIN; ALTER ROLE SESSION_USER PASSWORD 'other'"); before16 {
		db.Ask(elsewhere, "SET ROLE "+db.Group())
	}
	db.Ask(elsewhere, "PREPARE TRANSACTION 'it''s mine'")
	w.MustAdmin("entry", "delete", entry)
	w.Ended(first, session)
	db.Ask(root, "RESET ROLE")
	db.Ask(root, "COMMIT PREPARED 'order'")
	if denied(w, reading, "TABLE public.cards"); before16 {
		db.Ask(switched, "TABLE public.cards") // the limit that docs/reference/database-logins.md states
	} else {
		denied(w, switched, "TABLE public.cards")
	}

	// Another broker is accepted once it can end the logins of the first.
	db.Root("CREATE ROLE second LOGIN CREATEROLE PASSWORD 'two'; GRANT " + db.Group() + " TO second WITH ADMIN OPTION")
	harness.WriteFile(w.T, db.File("password"), []byte("two"))
	replace := db.Add("shop", "--replace", "--user", "second")
	if !before16 {
		w.Refuses("cannot drop 2 of the existing logins", replace...)
		db.Root("GRANT broker TO second")
	}
	w.MustAdmin(replace...)
	w.MustAdmin("entry", "delete", others)
	w.Ended(early, peer)
}

func TestDatabaseSettings(t *testing.T) {
	w := newDBWorld(t, dblogin.PostgreSQL)
	db := w.Db
	db.Empower()
	db.Root("REVOKE CONNECT ON DATABASE shop FROM PUBLIC, " + db.Group() + "; GRANT CONNECT ON DATABASE shop TO broker")
	w.Refuses("testing a login", db.Add("shop")...)
	w.MustAdmin(db.Add("shop", "--skip-login-test")...)
	db.Root("GRANT CONNECT ON DATABASE shop TO PUBLIC")

	// The same user and password on another server are no obstacle to a rotation.
	maria := harness.NewSQLServer(w, dblogin.MariaDB)
	maria.Empower()
	w.MustAdmin(maria.Add("other")...)
	w.MustAdmin("database", "rotate", "shop")

	// A changed CA needs the password.
	w.Refuses("--password-file", "database", "update", "other", "--ca-file", db.File("ca.pem"))
	w.Entry("1")
	l, _ := w.Login("shop", "1")
	harness.WriteFile(t, db.File("more.pem"), []byte(l.CA+l.CA))
	update := []string{"database", "update", "shop", "--ca-file", db.File("more.pem")}
	w.MustAdmin("database", "update", "shop", "--connections", "3")
	w.Refuses("--password-file", update...)
	db.Root("ALTER ROLE broker PASSWORD 'two'")
	harness.WriteFile(t, db.File("password"), []byte("two"))
	w.MustAdmin(append(update, "--password-file", db.File("password"))...)
	w.Login("shop", "1")
	w.MustAdmin("database", "resume", "shop", "--end-unknown") // there are none

	// A powerful group that is in use gets a warning, which hides no other fault.
	db.Root("GRANT pg_read_server_files TO " + db.Group())
	maria.Root("GRANT FILE ON *.* TO " + maria.Group())
	w.Shows(true, "keep access after its lease expires", db.Add("shop", "--replace", "-o", "json")...)
	w.Shows(true, "keep access after its lease expires", maria.Add("other", "--replace", "-o", "json")...)
	db.Root("ALTER ROLE broker NOCREATEROLE")
	w.Refuses("permission denied", db.Add("shop", "--replace", "--skip-login-test")...)
}

func TestDatabaseUninheritedRights(t *testing.T) {
	for _, engine := range []string{dblogin.PostgreSQL, harness.PostgreSQL18} {
		t.Run(engine, func(t *testing.T) { testUninheritedRights(newDBWorld(t, engine)) })
	}
}

func testUninheritedRights(w *harness.DBWorld) {
	db := w.Db
	db.Empower()
	since := func(version string) bool {
		return db.Root("SELECT current_setting('server_version_num')::int >= "+version+"0000") == "t"
	}
	db.Root("ALTER ROLE " + db.Group() + " CREATEDB BYPASSRLS")
	w.Refuses("fewer rows", db.Add("shop")...)
	db.Root("ALTER ROLE " + db.Group() + " NOBYPASSRLS")
	w.Shows(true, "CREATEDB", db.Add("shop", "-o", "json")...)
	db.Root("ALTER ROLE " + db.Group() + " BYPASSRLS")
	w.Shows(true, "fewer rows", "database", "update", "shop", "--max-logins", "500", "-o", "json")
	entry := w.Entry("1")
	_, peer := w.Login("shop", "1")
	denied(w, peer, "CREATE DATABASE scratch")

	db.Root("ALTER ROLE broker CREATEDB BYPASSRLS")
	w.Shows(!since("16"), "BYPASSRLS", db.Add("shop", "--replace", "-o", "json")...)
	l, session := w.Login("shop", "1")
	got := db.Ask(session, "SELECT rolbypassrls FROM pg_roles WHERE rolname = session_user")
	if (got == "t") != since("16") {
		w.T.Errorf("the login's BYPASSRLS is %s", got)
	}

	read := "SELECT lo_get(" + db.Ask(session, "SELECT lo_from_bytea(0, 'x')") + ")"
	if !since("18") {
		denied(w, peer, read)
		w.Login("shop", "1") // which hands the large object over
	}
	db.Ask(peer, read)

	db.Ask(session, "CREATE DATABASE scratch")
	db.Ask(db.Session(l.Username, l.Password, "scratch"), "CREATE TABLE t ()")
	w.MustAdmin("entry", "delete", entry)
	w.Ended(l, session)
}

func TestDatabaseMariaDBInUse(t *testing.T) {
	w := newDBWorld(t, dblogin.MariaDB)
	db := w.Db
	db.Empower()
	db.Root("REVOKE SELECT ON mysql.* FROM broker") // logins work without it
	db.Root("INSTALL SONAME 'auth_ed25519'")
	db.Root("ALTER USER broker IDENTIFIED VIA ed25519 USING PASSWORD('first')")
	harness.WriteFile(t, db.File("password"), []byte("first"))
	w.Refuses("testing a login", db.Add("shop", "--database", "misspelt")...)
	w.MustAdmin(db.Add("shop")...)
	w.Shows(true, "lacks SELECT", "database", "resume", "shop", "-o", "json")
	w.MustAdmin("database", "rotate", "shop")

	db.Root("INSTALL SONAME 'simple_password_check'") // it makes the server refuse verifiers
	w.Refuses("the password is unchanged", "database", "rotate", "shop")
	w.Shows(true, "ready", "database", "list")
	db.Root("UNINSTALL SONAME 'simple_password_check'")

	entry := w.Entry("1")
	w.Entry("2")
	first, session := w.Login("shop", "1")
	db.Ask(session, "CREATE TABLE o (n int)")
	db.Ask(session, "CREATE DEFINER=CURRENT_ROLE TRIGGER t BEFORE INSERT ON o FOR EACH ROW SET NEW.n = 7")
	db.Ask(session, "CREATE DEFINER=CURRENT_ROLE PROCEDURE p() INSERT INTO o VALUES (1)")
	db.Ask(session, "CREATE DEFINER=CURRENT_ROLE VIEW v AS SELECT n FROM o")
	w.MustAdmin("entry", "delete", entry)
	w.Ended(first, session)
	_, next := w.Login("shop", "2")
	if db.Ask(next, "CALL p()"); db.Ask(next, "SELECT n FROM v") != "7" {
		t.Error("the trigger has not run")
	}
	w.FindsNoPassword()
}

func TestDatabaseMySQLDefiner(t *testing.T) {
	harness.Slow(t)
	w := newDBWorld(t, dblogin.MySQL)
	w.Db.Empower()
	w.MustAdmin(w.Db.Add("shop")...)
	entry := w.Entry("1")
	l, session := w.Login("shop", "1")
	w.Db.Ask(session, "CREATE VIEW v AS SELECT 1")
	w.MustAdmin("entry", "delete", entry)
	w.Shows(true, "definer of view shop.v", "database", "leases")
	if _, _, err := w.Db.Open(l.Username, l.Password, "shop"); !strings.Contains(fmt.Sprint(err), "locked") {
		t.Errorf("the login is not locked: %v", err)
	}
	w.Db.Root("DROP VIEW shop.v")
	w.Ended(l, session)
}
