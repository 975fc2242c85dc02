//go:build integration

package secrets

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

func awaitValue(w *harness.DBWorld, want, query string) {
	w.T.Helper()
	w.Eventually(query, func() error {
		if got := w.Db.Root(query); got != want {
			return fmt.Errorf("got %q, want %q", got, want)
		}
		return nil
	})
}

// awaitFinding waits until the report of every member has the text, or lacks it.
func awaitFinding(w *harness.DBWorld, want bool, text string) {
	w.T.Helper()
	for _, m := range w.Members {
		w.Eventually(fmt.Sprintf("check at %s says %q: %v", m.Name, text, want), func() error {
			report := strings.Join(strings.Fields(w.Countersign(nil, "check", "--socket", m.Socket).Out), " ")
			if strings.Contains(report, text) != want || (!want && strings.Contains(report, "could not be checked")) {
				return fmt.Errorf("the report is: %s", report)
			}
			return nil
		})
	}
}

// TestDatabaseOutcomes does an administrator's routine work while a program runs.
func TestDatabaseOutcomes(t *testing.T) {
	harness.Slow(t)
	b, w := newJobWorld(t, harness.PostgreSQL18)
	db, admin := w.Db, w.Db.Session("root", "", "shop")
	db.Root("CREATE ROLE alice; ALTER ROLE app SET work_mem = '5MB'")
	addShop(w, "--ttl", "30s", "--max-ttl", "1h")
	program, err := w.Start("program", b.Command(b.Members[0], "").Env, os.Stderr,
		filepath.Join(harness.Bin, "countersign-agent"), "exec", "--secret", "database/shop#url=URL",
		"--on-change", "exit", "--", "sleep", "900")
	w.Must(err)
	defer program.Kill()
	w.Shows(true, "active", "database", "leases")

	login := " FROM pg_roles WHERE rolname = '" + db.Root("SELECT rolname FROM pg_roles WHERE rolname ~ '^cs_'") + "'"
	awaitExtension := func() {
		t.Helper()
		awaitValue(w, "t", "SELECT rolvaliduntil > '"+db.Root("SELECT rolvaliduntil"+login)+"'"+login)
	}

	db.Ask(admin, "BEGIN; LOCK pg_db_role_setting IN SHARE MODE")
	awaitExtension()
	awaitFinding(w, true, "could not be compared")

	db.Ask(admin, "ROLLBACK; BEGIN; GRANT app TO alice")
	awaitExtension()
	awaitFinding(w, false, "could not be compared")
	if program.Exited() {
		t.Fatal("the program was stopped, want it to keep its login")
	}

	db.Ask(admin, `ROLLBACK; CREATE TABLE connections (at timestamptz);
		CREATE FUNCTION note() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
			AS $$ BEGIN INSERT INTO connections VALUES (now()); END $$;
		CREATE EVENT TRIGGER note ON login EXECUTE FUNCTION note()`)
	awaitFinding(w, true, "running workloads keeps failing")
	w.Finds("login event trigger failed in public.note()")
	db.Ask(admin, "ALTER FUNCTION note SET search_path = public, pg_temp")
	newLogin(b, w, "shop")
	awaitFinding(w, false, "keeps failing")
}

// TestDatabaseSecondDay tries on each engine what happens to a database after it has been added.
func TestDatabaseSecondDay(t *testing.T) {
	harness.Slow(t)
	for _, engine := range []string{dblogin.PostgreSQL, harness.PostgreSQL18, dblogin.MariaDB, dblogin.MySQL} {
		t.Run(engine, func(t *testing.T) {
			w := newDBWorldOf(t, engine, 2)
			w.Db.Empower()
			w.Entry("1")
			w.MustAdmin(w.Db.Add("shop", "--max-ttl", "720h", "--connections", "60")...)
			replacesOnlyThePassword(w)
			refusesASharedGroup(w)
			extendsNoExtraRights(w)

			silent := openAsMember(w)
			w.Must(silent.Lock(w.Ctx))
			w.Refuses("in progress", "database", "rotate", "shop")
			reportsFailuresAtEveryMember(w)
			w.Eventually("the server ends a silent session and its lock", func() error {
				_, err := w.Members[0].Admin(w.Ctx, harness.Bin, "database", "rotate", "shop")
				return err
			})
			warnsOfAnExpiringPassword(w)
		})
	}
}

func openAsMember(w *harness.DBWorld) *dblogin.Session {
	s, err := dblogin.Open(w.Ctx, dblogin.Target{
		Engine: w.Db.Engine, Address: net.JoinHostPort("127.0.0.1", w.Db.Port()), Database: "shop", User: "broker",
		Group: "Shop \"app`s", NoTLS: true,
	}, secondPassword)
	w.Must(err)
	w.T.Cleanup(s.Close)
	return s
}

const secondPassword = "Second-password-2"

func replacesOnlyThePassword(w *harness.DBWorld) {
	before := w.MustAdmin("database", "list", "-o", "json")
	if w.Db.Engine == dblogin.PostgreSQL {
		w.Db.Root("ALTER ROLE broker PASSWORD '" + secondPassword + "'")
	} else {
		w.Db.Root("ALTER USER broker IDENTIFIED BY '" + secondPassword + "'")
	}
	w.Refuses("database update shop --password-file", "database", "rotate", "shop")

	update := []string{"database", "update", "shop", "--password-file", w.Db.File("password")}
	w.Refuses("rejected", update...)
	harness.WriteFile(w.T, w.Db.File("password"), []byte(secondPassword))
	w.MustAdmin(update...)
	if after := w.MustAdmin("database", "list", "-o", "json"); after != before {
		w.T.Errorf("with the new password, the settings are %s, want %s", after, before)
	}
	w.Login("shop", "1")
}

func refusesASharedGroup(w *harness.DBWorld) {
	const warning = "uses the same group"
	w.Db.Root("CREATE DATABASE staging")
	if w.Db.Engine != dblogin.PostgreSQL {
		w.Db.Root("GRANT SELECT ON staging.* TO " + w.Db.Group())
	}
	w.Shows(false, warning, w.Db.Add("staging", "-o", "json")...) // a second name for the same database

	for _, host := range []string{"127.0.0.1", "localhost"} {
		add := w.Db.AddWithoutCA("staging", "--replace", "--database", "staging", "--no-tls",
			"--address", net.JoinHostPort(host, w.Db.Port()))
		w.Refuses(warning, add...)
	}
	w.MustAdmin("database", "delete", "staging", "--confirm", "staging")
	w.Shows(false, "staging", "database", "list")
	awaitFinding(w, false, warning)
}

func extendsNoExtraRights(w *harness.DBWorld) {
	w.Db.Root("CREATE ROLE extra")
	l, _ := w.Login("shop", "1")
	privilege := "PROCESS ON *.*"
	if w.Db.Engine == dblogin.PostgreSQL {
		privilege = "CREATE ON DATABASE staging"
	}

	s := openAsMember(w)
	for _, right := range []string{"extra", privilege} {
		for _, change := range []string{"GRANT " + right + " TO ", "REVOKE " + right + " FROM "} {
			w.Db.Root(change + l.Username)
			want := dblogin.OtherRights
			if strings.HasPrefix(change, "REVOKE") {
				want = dblogin.NoDifference
			}
			if got, err := s.Compare(w.Ctx, l.ID); err != nil || got != want {
				w.T.Errorf("after %sthe login, its difference is %q (%v), want %q", change, got, err, want)
			}
		}
	}
}

// The lock lets the probes succeed, because they only read.
func reportsFailuresAtEveryMember(w *harness.DBWorld) {
	lock, unlock := "FLUSH TABLES WITH READ LOCK", "UNLOCK TABLES"
	if w.Db.Engine == dblogin.PostgreSQL {
		lock, unlock = "BEGIN; LOCK pg_auth_members IN SHARE MODE", "ROLLBACK"
	}
	admin := w.Db.Session("root", "", "shop")
	w.Db.Ask(admin, lock)
	w.Eventually("the metric counts the database", func() error {
		_, err := w.Read(w.Members[1], "shop", "1", "")
		for _, m := range w.Members {
			if n, _ := w.Metric(m.Health, "countersign_database_logins_failing"); n == 1 {
				return nil
			}
		}
		return fmt.Errorf("it is 0 after this error: %v", err)
	})
	awaitFinding(w, true, "Creating logins keeps failing")

	w.Db.Ask(admin, unlock)
	w.Login("shop", "1")
	awaitFinding(w, false, "Creating logins keeps failing")
}

func warnsOfAnExpiringPassword(w *harness.DBWorld) {
	const day = 24 * time.Hour
	for _, left := range []time.Duration{15 * day, 13 * day} {
		expiry := time.Now().Add(left).UTC()
		setAt := expiry.Add(-90 * day).Unix()
		switch w.Db.Engine {
		case dblogin.PostgreSQL:
			w.Db.Root("ALTER ROLE broker VALID UNTIL '" + expiry.Format(time.RFC3339) + "'")
		case dblogin.MySQL:
			w.Db.Root(fmt.Sprintf(`UPDATE mysql.user SET password_lifetime = 90,
				password_last_changed = FROM_UNIXTIME(%d) WHERE User = 'broker'`, setAt))
		default:
			w.Db.Root("ALTER USER broker PASSWORD EXPIRE INTERVAL 90 DAY")
			w.Db.Root(fmt.Sprintf(`UPDATE mysql.global_priv SET Priv = JSON_SET(Priv, '$.password_last_changed', %d)
				WHERE User = 'broker'`, setAt))
		}
		awaitFinding(w, left < 14*day, "password expires at "+expiry.Format(time.RFC3339))
	}

	if w.Db.Engine == dblogin.PostgreSQL {
		w.Db.Root("ALTER ROLE broker VALID UNTIL 'infinity'")
	} else {
		w.MustAdmin("database", "rotate", "shop")
	}
	awaitFinding(w, false, "password expires at")
}
