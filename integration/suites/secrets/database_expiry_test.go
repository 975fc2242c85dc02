//go:build integration

package secrets

import (
	"errors"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

// waitsLocked waits until check names an expired login and its object. By then nobody must be able to use the login.
func waitsLocked(w *harness.DBWorld, l harness.DBLogin, session harness.SQLSession, object string) {
	w.T.Helper()
	w.Shows(true, "waiting", "database", "leases")
	w.Warns(l.Username + " (" + object)
	if _, err := session("SELECT 1"); err == nil {
		w.T.Error("a session has outlasted its login")
	}
	if _, _, err := w.Db.Open(l.Username, l.Password, "shop"); err == nil {
		w.T.Error("an expired login can connect")
	}
}

func eventuallyFails(w *harness.DBWorld, session harness.SQLSession, query string) {
	w.T.Helper()
	w.Eventually(query+" fails", func() error {
		if _, err := session(query); err == nil {
			return errors.New("it works")
		}
		return nil
	})
}

func TestDatabaseExpiryDuringABackup(t *testing.T) {
	for _, engine := range []string{dblogin.PostgreSQL, harness.PostgreSQL18} {
		t.Run(engine, func(t *testing.T) { testExpiryDuringABackup(newDBWorld(t, engine)) })
	}
}

func testExpiryDuringABackup(w *harness.DBWorld) {
	db := w.Db
	db.Empower()
	w.MustAdmin(db.Add("shop")...)
	w.MustAdmin(db.Add("brief", "--ttl", "8s")...)
	entry := w.Entry("1")
	w.Entry("2")
	backup := db.Session("root", "", "shop")
	db.Ask(backup, "SET ROLE "+db.Group()+"; CREATE SCHEMA s; CREATE TABLE s.customers (); RESET ROLE")
	_, app := w.Login("shop", "2")

	// The program that migrated is still connected.
	_, other := w.Login("shop", "2")
	db.Ask(other, "CREATE TABLE events (day int) PARTITION BY LIST (day)")
	w.Eventually("a running program can add a partition", func() error {
		_, err := app("CREATE TABLE today PARTITION OF events DEFAULT")
		return err
	})

	l, migration := w.Login("brief", "1")
	db.Ask(migration, `CREATE TABLE s.orders (id int PRIMARY KEY); INSERT INTO s.orders VALUES (1);
		CREATE TABLE s.lines (id int REFERENCES s.orders); CREATE VIEW s.known AS TABLE s.customers`)
	db.Ask(backup, "BEGIN; LOCK s.orders IN ACCESS SHARE MODE")
	waitsLocked(w, l, migration, "it owns s.orders")
	const use = "INSERT INTO s.lines VALUES (1); TABLE s.known"
	db.Ask(app, use)
	if strings.Contains(db.Logs(), "due to lock timeout") {
		w.T.Error("the broker has queued for a lock, and so delayed the application")
	}

	w.MustAdmin("entry", "delete", entry)
	eventuallyFails(w, app, "TABLE s.known")
	db.Ask(backup, "COMMIT")
	w.Ended(l, migration)
	db.Ask(app, use)
}

// enterRoutine creates a procedure as definer, and keeps caller inside it until finish returns the call's result.
func enterRoutine(w *harness.DBWorld, definer, caller harness.SQLSession) (finish func() error) {
	const wait = "DO GET_LOCK('gate', 600)"
	w.Db.Ask(definer, "CREATE PROCEDURE q() "+wait)
	gate := w.Db.Session("root", "", "shop")
	w.Db.Ask(gate, wait)
	result := make(chan error, 1)
	go func() {
		_, err := caller("CALL q()")
		result <- err
	}()
	w.Eventually("the call has begun", func() error {
		if w.Db.Ask(gate, "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User lock'") != "1" {
			return errors.New("no session waits for the lock")
		}
		return nil
	})
	return func() error {
		w.Db.Ask(gate, "DO RELEASE_LOCK('gate')")
		return <-result
	}
}

func TestDatabaseExpiryOfADefiner(t *testing.T) {
	for _, engine := range []string{dblogin.MariaDB, dblogin.MySQL} {
		t.Run(engine, func(t *testing.T) { testExpiryOfADefiner(newDBWorld(t, engine)) })
	}
}

func testExpiryOfADefiner(w *harness.DBWorld) {
	db, object := w.Db, "it is the definer of routine shop.p and 3 more)"
	db.Empower()
	w.Shows(db.Engine == dblogin.MariaDB, "WITH GRANT OPTION", db.Add("shop", "--replace", "-o", "json")...)
	if db.Engine == dblogin.MariaDB {
		db.Root("GRANT ALL ON shop.* TO broker WITH GRANT OPTION")
	} else { // with this privilege, MySQL lets the management account drop a definer
		db.Root("GRANT ALLOW_NONEXISTENT_DEFINER ON *.* TO broker")
	}
	added := w.Countersign(nil, db.Add("brief", "--ttl", "8s", "--max-logins", "1", "--socket", w.Members[0].Socket)...)
	if added.Code != 0 || !strings.Contains(added.Errs, "run migrations with a permanent account") {
		w.T.Fatalf("database add exited with %d and said %q, want a note on definers", added.Code, added.Errs)
	}
	entry := w.Entry("1")
	w.Entry("2")
	_, app := w.Login("shop", "2")
	l, migration := w.Login("brief", "1")
	db.Ask(migration, "CREATE TABLE o (n int)")
	db.Ask(migration, "CREATE TRIGGER t BEFORE INSERT ON o FOR EACH ROW SET NEW.n = 7")
	db.Ask(migration, "CREATE PROCEDURE p() INSERT INTO o VALUES (1)")
	db.Ask(migration, "CREATE VIEW v AS SELECT SUM(n) FROM o")
	db.Ask(app, "CALL p()")
	finish := enterRoutine(w, migration, app)
	w.Refuses(l.Username, "entry", "delete", entry, "--strict")
	waitsLocked(w, l, migration, object)
	if err := finish(); err != nil {
		w.T.Fatalf("the definer's expiry has interrupted another login's call: %v", err)
	}
	db.Ask(app, "CALL p()")
	if sum := db.Ask(app, "SELECT * FROM v"); sum != "14" {
		w.T.Errorf("the sum is %s, want 14 from two runs of the trigger", sum)
	}
	w.Login("brief", "2") // the definer takes no place

	if db.Engine == dblogin.MariaDB { // its copy of the privileges follows the group
		db.Root("REVOKE EXECUTE ON shop.* FROM " + db.Group())
		eventuallyFails(w, app, "CALL p()")
		w.Eventually("the view still works", func() error {
			_, err := app("SELECT * FROM v")
			return err
		})
	}
	w.MustAdmin("entry", "delete", entry)
	eventuallyFails(w, app, "SELECT * FROM v")
	w.Shows(true, "waiting  no entry", "database", "leases")
	w.Finds("lost access and all privileges")
	db.Root("DROP DATABASE shop")
	w.Ended(l, migration)
}

// The server lists a session under another name while it is inside a routine of a permanent account.
func TestDatabaseRevokedInsideARoutine(t *testing.T) {
	harness.Slow(t)
	for _, engine := range []string{dblogin.MariaDB, dblogin.MySQL} {
		t.Run(engine, func(t *testing.T) {
			w := newDBWorld(t, engine)
			w.Db.Empower()
			w.MustAdmin(w.Db.Add("shop")...)
			entry := w.Entry("1")
			w.Entry("2")
			l, revoked := w.Login("shop", "1")
			_, other := w.Login("shop", "2")
			finish := enterRoutine(w, w.Db.Session("root", "", "shop"), revoked)
			w.MustAdmin("entry", "delete", entry)
			w.Shows(false, l.Username, "database", "leases")
			w.Eventually("the leader keeps looking", func() error {
				if strings.Count(w.Db.Logs(), "PROCESSLIST WHERE ID <> CONNECTION_ID()") < 3 {
					return errors.New("the server has logged too few queries")
				}
				return nil
			})
			_ = finish() // the session may be terminated before its answer arrives
			eventuallyFails(w, revoked, "SELECT 1")
			w.Db.Ask(other, "SELECT 1")
		})
	}
}

func TestDatabaseNamesAnExcessPrivilege(t *testing.T) {
	w := newDBWorld(t, dblogin.MariaDB)
	db := w.Db
	db.Empower()
	db.Root("GRANT SELECT ON pay.* TO " + db.Group())
	db.Root("GRANT SELECT ON pay.* TO broker WITH GRANT OPTION")
	w.MustAdmin(db.Add("brief", "--ttl", "8s", "--max-ttl", "1h")...)
	w.Entry("1")
	l, session := w.Login("brief", "1")
	db.Ask(session, "CREATE VIEW v AS SELECT 1")
	db.Root("REVOKE SELECT ON pay.* FROM broker, " + db.Group())
	w.Shows(true, "cannot revoke that privilege, so ask a database admin to revoke it: SELECT ON `pay`.*",
		"database", "leases")
	waitsLocked(w, l, session, "it is the definer of view")
}
