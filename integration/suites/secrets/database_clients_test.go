//go:build integration

package secrets

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

const (
	pythonQuery = `from os import environ; c = %s.cursor(); c.execute("SELECT 42"); print(c.fetchone()[0])`
	javaQuery   = `java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Dmariadb.logging.disable=true Query "%s"`
)

// clientScripts has a script that prints 42 for each client in the guide's table. The row's code fills its gaps.
var clientScripts = map[string]string{
	"psql":     `%s -XAtc "SELECT 42"`,
	"psycopg2": "python3 -c 'import psycopg2; " + pythonQuery + "'",
	"PyMySQL":  "python3 -c 'import pymysql; " + pythonQuery + "'",
	"node-postgres": `node -e 'const pg = require("pg"), pool = %s
		pool.query("SELECT 42 AS n").then(r => { console.log(r.rows[0].n); pool.end() })'`,
	"mysql2 for Node.js": `node -e 'const mysql = require("mysql2/promise"), pool = %s
		pool.query("SELECT 42 AS n").then(r => { console.log(r[0][0].n); pool.end() })'`,
	"pgJDBC":              javaQuery,
	"MariaDB Connector/J": javaQuery,
	"MySQL Connector/J":   "%s 2>/dev/null; " + javaQuery,
}

// writeClients writes a script for each of the table's rows for this server, and returns the names of the files.
func writeClients(b *harness.Broker, w *harness.DBWorld) (names []string) {
	page := guidePages(w)
	rows := regexp.MustCompile(`(?mi)^\| [\w, ]*` + w.Db.Engine + `[\w, ]* \| (.+) \| (.+) \|$`)
	env := fmt.Sprintf("export NODE_PATH=%s/node_modules PYTHONPATH=%[1]s/python:%s CLASSPATH='.:%[1]s/java/*'\n",
		cluster.Tool("dbclients"), cluster.Tool("migrations"))
	for _, row := range rows.FindAllStringSubmatch(string(page), -1) {
		script, ok := clientScripts[row[1]]
		if !ok {
			w.T.Fatalf("the guide's client %q has no script, want one", row[1])
		}
		for _, code := range regexp.MustCompile("`(.+?)`").FindAllStringSubmatch(row[2], -1) {
			script = strings.Replace(script, "%s", code[1], 1)
		}
		name := strings.NewReplacer(" ", "-", "/", "-").Replace(row[1]) + ".sh"
		harness.WriteFile(w.T, filepath.Join(b.Home, name), []byte(env+script))
		names = append(names, name)
	}
	if len(names) < 3 {
		w.T.Fatalf("the guide has the clients %v, want those of Python, Node.js and Java", names)
	}
	return names
}

// TestDatabaseClients runs the guide's table of client settings. Each client must connect, and must reject both a
// certificate of another CA and one for another name.
func TestDatabaseClients(t *testing.T) {
	harness.Slow(t, "dbclients")
	onAllEngines(t, func(b *harness.Broker, w *harness.DBWorld) {
		db := w.Db
		source, err := filepath.Abs("testdata/dbclients/Query.java")
		w.Must(err)
		b.Sh("javac -J-XX:TieredStopAtLevel=1 -d . %s", source)
		for _, ca := range []string{"right", "wrong"} {
			b.Sh("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=%s "+
				"-keyout %[1]s.key -out %[1]s.pem", ca)
		}
		serveAs := func(name string) {
			b.Sh("openssl req -x509 -CA right.pem -CAkey right.key -subj /CN=%s -addext subjectAltName=DNS:%[1]s "+
				"-addext basicConstraints=CA:FALSE -key %s -out %s", name, db.File("key.pem"), db.File("ca.pem"))
			db.Restart()
		}
		serveAs("localhost")
		w.MustAdmin(db.Add("shop",
			"--address", "localhost:"+db.Port(), "--ca-file", filepath.Join(b.Home, "right.pem"))...)
		run := "countersign-agent exec " + strings.ReplaceAll(guideBlock(w, "#ca=DB_CA"), "\n", " ") +
			"--on-change none -- "
		clients := writeClients(b, w)
		for _, client := range clients {
			if got := b.Sh("%s sh %s", run, client); got != "42\n" {
				w.T.Errorf("%s prints %q, want 42", client, got)
			}
			b.Refused(run+"env DB_CA=wrong.pem sh "+client, "verify failed|unable to verify|PKIX|trust anchors")
		}
		login := strings.ReplaceAll(b.Sh("%s env | grep -E '^(DB_|DATABASE_URL)'", run), "\n", " ")
		serveAs("other.example.org")
		for _, client := range clients {
			b.Refused(login+"DB_CA=right.pem sh "+client, "(?i)host ?name|identity|correspond")
		}
	})
}

// TestDatabaseLimitsOfALogin shows the guide's limits on connections and on cancelling.
func TestDatabaseLimitsOfALogin(t *testing.T) {
	harness.Slow(t)
	onBothVersions(t, func(b *harness.Broker, w *harness.DBWorld) {
		addShop(w, "--act-as-group")
		l, session := newLogin(b, w, "shop")
		busy, err := pgconn.Connect(w.Ctx, l.URL)
		w.Must(err)
		defer busy.Close(w.Ctx)
		query := busy.Exec(w.Ctx, "SELECT pg_sleep(1000)")
		eventuallyFails(w, w.Db.Session("root", "", "shop"),
			"SELECT 1 / (count(*) - 1) FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
		cancel := fmt.Sprintf("SELECT pg_cancel_backend(%d)", busy.PID())
		if _, err := session(cancel); !strings.Contains(fmt.Sprint(err), "42501") {
			w.T.Errorf("pg_cancel_backend returns %v, want insufficient_privilege", err)
		}
		w.Must(busy.CancelRequest(w.Ctx))
		if err := query.Close(); !strings.Contains(fmt.Sprint(err), "57014") {
			w.T.Errorf("after the driver's cancel request, the query returns %v, want query_canceled", err)
		}
		w.Db.Ask(session, "SET ROLE NONE; "+cancel)

		for range 18 {
			w.Db.Session(l.Username, l.Password, "shop")
		}
		if _, _, err := w.Db.Open(l.Username, l.Password, "shop"); !strings.Contains(fmt.Sprint(err), "53300") {
			w.T.Errorf("the 21st connection gets %v, want too_many_connections", err)
		}
	})
}

// TestDatabasePermanentMigrationAccount follows the advice for MariaDB and MySQL through two releases.
func TestDatabasePermanentMigrationAccount(t *testing.T) {
	harness.Slow(t)
	for _, engine := range []string{dblogin.MariaDB, dblogin.MySQL} {
		t.Run(engine, func(t *testing.T) {
			w := newDBWorld(t, engine)
			db, password := w.Db, dblogin.NewPassword()
			page, err := os.ReadFile("../docs/databases/mysql.md")
			w.Must(err)
			db.Empower()
			db.Root("CREATE ROLE shop_app")
			db.Root("GRANT shop_app TO broker WITH ADMIN OPTION")
			db.Root(string(regexp.MustCompile(`GRANT .* ON shop\.\* TO shop_app`).Find(page)))
			db.Root("CREATE USER migrate IDENTIFIED BY '" + password + "'")
			db.Root("GRANT ALL ON shop.* TO migrate")
			w.MustAdmin(db.Add("shop", "--group", "shop_app", "--strict")...)
			migration := db.Session("migrate", password, "shop")
			for release, verb := range []string{"CREATE", "ALTER"} {
				db.Ask(migration, fmt.Sprintf("%s VIEW v AS SELECT %d", verb, release))
				entry := w.Entry("1")
				l, app := w.Login("shop", "1")
				if got := db.Ask(app, "SELECT * FROM v"); got != fmt.Sprint(release) {
					t.Errorf("the view shows %s, want %d", got, release)
				}
				if _, err := app("CREATE VIEW mine AS SELECT 1"); !strings.Contains(fmt.Sprint(err), "denied") {
					t.Errorf("the application's CREATE VIEW returns %v, want it to be denied", err)
				}
				w.MustAdmin("entry", "delete", entry)
				w.Ended(l, app)
			}
		})
	}
}
