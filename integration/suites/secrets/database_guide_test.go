//go:build integration

package secrets

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

const asOwner = "countersign-agent exec --secret 'database/shop-owner#url=URL' --on-change none -- "

// guide is a server that is set up as docs/databases/database-logins.md says. Its database "fixed" has permanent users
// instead.
type guide struct {
	*harness.DBWorld
	shell *harness.Broker
	env   string
}

func guidePages(w *harness.DBWorld) (pages []byte) {
	for _, name := range []string{"database-logins", "postgresql", "postgresql-existing", "postgresql-pools", "mysql"} {
		page, err := os.ReadFile(filepath.Join("../docs/databases", name+".md"))
		w.Must(err)
		pages = append(pages, page...)
	}
	return pages
}

// guideBlock returns the guide's first fenced block with these words.
func guideBlock(w *harness.DBWorld, words string) string {
	for i, text := range strings.Split(string(guidePages(w)), "```") {
		if i%2 == 1 && strings.Contains(text, words) {
			_, body, _ := strings.Cut(text, "\n")
			return body
		}
	}
	w.T.Fatalf("the guide has no block with %q, want one", words)
	return ""
}

const examplesDir = "../examples/postgresql"

// guideSQL returns a file of SQL that the guide links to.
func guideSQL(w *harness.DBWorld, name string) string {
	if link := "(../" + examplesDir + "/" + name + ")"; !strings.Contains(string(guidePages(w)), link) {
		w.T.Fatalf("the guide has no link %s, want one", link)
	}
	return harness.TextOf(w.T, filepath.Join(examplesDir, name))
}

// runGuidePsql runs the guide's psql command that has these words, among the files of SQL.
func runGuidePsql(b *harness.Broker, w *harness.DBWorld, user, words string) {
	dir, err := filepath.Abs(examplesDir)
	w.Must(err)
	b.Sh("cd %s && PGHOST=127.0.0.1 PGPORT=%s PGUSER=%s PGPASSWORD=p %s", dir, w.Db.Port(), user, guideBlock(w, words))
}

func before16(db *harness.SQLServer) bool {
	return db.Root("SELECT current_setting('server_version_num')::int < 160000") == "t"
}

// TestDatabaseGuide runs three releases of a schema, a failover and a dump under traffic through PgBouncer, and then
// restores the dump. It does so with temporary logins and with permanent users.
func TestDatabaseGuide(t *testing.T) {
	harness.Slow(t, "pgbouncer")
	onBothVersions(t, testGuide)
}

func testGuide(b *harness.Broker, w *harness.DBWorld) {
	data, err := filepath.Abs("testdata/migrations")
	w.Must(err)
	g := &guide{w, b, fmt.Sprintf("export PATH=%s:$PATH DATA=%s PYTHONPATH=%s:%[2]s PYTHONDONTWRITEBYTECODE=1; ",
		w.Db.File("bin"), data, cluster.Tool("migrations"))}
	replica := g.setUp()
	const (
		django  = "python3 -m django migrate --settings django_settings "
		alembic = "python3 -m alembic -c $DATA/alembic/alembic.ini upgrade "
	)
	g.job(`psql -Xq "$URL" -c "CREATE TABLE orders (id serial PRIMARY KEY)"`)
	stop := g.traffic()
	for _, step := range []string{django + "auth 0001", alembic + "first", django + "auth 0008", alembic + "second"} {
		g.job(step)
	}
	g.compare()
	owner := g.login("shop-owner")
	if _, _, err := replica.Open(owner.Username, owner.Password, "shop"); !strings.Contains(fmt.Sprint(err), "pg_hba") {
		w.T.Errorf("a migration's login at the replica gets %v, want a rejection by pg_hba.conf", err)
	}
	app := g.login("shop")
	onReplica := replica.Session(app.Username, app.Password, "shop")
	before := privilegesOf(w, w.Db.Session(app.Username, app.Password, "shop"))
	stop(func() { g.failOver(replica) })
	moved := g.login("shop")
	wantDifferences(w, "the failover", before, privilegesOf(w, replica.Session(moved.Username, moved.Password, "shop")))

	stop = g.traffic()
	g.job(django)
	g.job(alembic + "third")
	g.job(`pg_dump -N pgbouncer -Fc -f $NAME.dump "$URL"`)
	g.compare()
	stop(func() {})

	replica.Ask(onReplica, "INSERT INTO orders DEFAULT VALUES")
	denied(w, onReplica, "CREATE TABLE mine ()")
	w.MustAdmin("entry", "delete", b.Entry)
	w.Ended(app, onReplica)
	w.Shows(false, "cs_", "database", "leases")

	// All logins from the time of the dump are gone.
	w.CreateEntry(append(harness.UIDSelectors(), "--id", harness.ShopID)...)
	g.job(`psql -Xq "$URL" -c "DROP SCHEMA public CASCADE; CREATE SCHEMA public"`)
	b.Sh("cat >before-restore.sql <<'END'\n%sEND", guideSQL(w, "before-restore.sql"))
	g.job(`sed s/shop/$NAME/g before-restore.sql | psql -Xq -v ON_ERROR_STOP=1 "$URL"`)
	g.job(`pg_restore --single-transaction -d "$URL" $NAME.dump`)
	g.job(`psql -Xq "$URL" -c "ALTER TABLE orders ADD note text"`)
	g.compare()
	g.traffic()(func() {})
}

// Each login has its own pool in PgBouncer. The guide has room for eight, however busy the earlier ones are.
func TestDatabasePgBouncerLimitsAllPools(t *testing.T) {
	harness.Slow(t, "pgbouncer")
	b, w := newJobWorld(t, harness.PostgreSQL18)
	g := &guide{DBWorld: w, shell: b}
	g.setUp()
	address := g.startPgBouncer()

	for range 8 {
		login, err := url.Parse(strings.TrimSpace(b.Sh("%s --on-change none -- printenv URL", asJob)))
		w.Must(err)
		login.Host = address
		clients := make([]*pgconn.PgConn, 12) // together just below PgBouncer's default max_client_conn
		for i := range clients {
			w.Eventually("PgBouncer accepts the login", func() (err error) {
				clients[i], err = pgconn.Connect(w.Ctx, login.String()+"&connect_timeout=20")
				return err
			})
			defer clients[i].Conn().Close()
		}

		// Each client keeps a server connection or waits for one, so nothing reads the answers.
		for _, client := range clients {
			client.Exec(w.Ctx, "BEGIN")
		}
		awaitValue(w, "t", "SELECT count(*) >= 5 FROM pg_stat_activity WHERE state = 'idle in transaction' "+
			"AND usename = '"+login.User.Username()+"'")
	}
	if got := w.Db.Root("SELECT count(*) FROM pg_stat_activity WHERE usename ~ '^cs_'"); got != "40" {
		t.Errorf("the logins hold %s connections, want eight pools of five", got)
	}
}

// setUp runs the guide's SQL as an administrator who is not a superuser.
func (g *guide) setUp() (replica *harness.SQLServer) {
	db := g.Db
	db.Root("CREATE ROLE admin LOGIN CREATEROLE PASSWORD 'p'; ALTER DATABASE shop OWNER TO admin")
	db.Root("CREATE DATABASE fixed OWNER admin")
	db.Root("REVOKE CONNECT ON DATABASE shop FROM PUBLIC")
	runGuidePsql(g.shell, g.DBWorld, "admin", "-f owner-group.sql\n")
	roles := guideSQL(g.DBWorld, "app-group.sql") + guideSQL(g.DBWorld, "owner-group.sql")
	db.Ask(db.Session("admin", "p", "fixed"),
		strings.NewReplacer("shop", "fixed", "countersign", "unused", "NOLOGIN", "LOGIN PASSWORD 'p'").Replace(roles))
	db.Ask(db.Session("root", "", "shop"), guideSQL(g.DBWorld, "pgbouncer.sql"))
	for _, user := range []string{"countersign", "countersign_owner", "pgbouncer"} {
		db.Root("ALTER ROLE " + user + " PASSWORD 'p'")
	}
	harness.WriteFile(g.T, db.File("password"), []byte("p"))
	if !before16(db) {
		db.Root("ALTER SYSTEM SET reserved_connections = 5")
		db.Root(guideBlock(g.DBWorld, "pg_use_reserved_connections"))
	}
	replica = db.Replica()
	g.shell.Sh("sed -i '1i %s' %s", strings.TrimSpace(guideBlock(g.DBWorld, "reject")), db.File("replica/pg_hba.conf"))
	replica.Root("SELECT pg_reload_conf()")

	flags := []string{"--no-tls", "--strict", "-o", "json"}
	out := g.MustAdmin(append(db.AddWithoutCA("shop", flags...), "--user", "countersign", "--group", "shop_app")...)
	if strings.Contains(out, "replicas") || strings.Contains(out, "--act-as-group") {
		g.T.Errorf("adding the application's group prints %s, want no advice", out)
	}
	g.Shows(true, "all reject", append(db.AddWithoutCA("shop-owner", flags...),
		"--user", "countersign_owner", "--group", "shop_owner", "--act-as-group")...)
	g.MustAdmin("database", "rotate", "shop")
	g.MustAdmin("database", "rotate", "shop-owner")
	g.shell.Allow("database/shop-owner", "read")
	return replica
}

func (g *guide) failOver(replica *harness.SQLServer) {
	g.Db.StopServer()
	g.Db = replica
	g.shell.Sh("sed -i 1d %s", replica.File("replica/pg_hba.conf"))
	replica.Root("SELECT pg_reload_conf(), pg_promote()")
	replica.Root("ALTER ROLE countersign PASSWORD 'p'; ALTER ROLE countersign_owner PASSWORD 'p'")
	for _, name := range []string{"shop", "shop-owner"} {
		g.MustAdmin("database", "update", name, "--address", "127.0.0.1:"+replica.Port(), "--moved",
			"--password-file", replica.File("password"))
	}
}

func (g *guide) login(name string) (l harness.DBLogin) {
	g.Must(json.Unmarshal([]byte(g.shell.Sh("countersign-agent secret get database/%s", name)), &l))
	return l
}

// job runs a command with a new login of the owning group, and then as the permanent owner.
func (g *guide) job(command string) {
	g.T.Helper()
	g.shell.Sh("%s NAME=shop %s sh -c '%s'", g.env, asOwner, command)
	g.shell.Sh("%s NAME=fixed URL=postgresql://fixed_owner:p@127.0.0.1:%s/fixed sh -c '%s'",
		g.env, g.Db.Port(), command)
}

// compare requires the same objects, owners and privileges in both databases, while logins exist.
func (g *guide) compare() {
	g.T.Helper()
	varying := regexp.MustCompile(`(?m)^\\(un)?restrict .*$|pg_attver=\d+|\b(shop|fixed)_`)
	schema := func(name string) string {
		dump := g.shell.Sh("%s pg_dump -s -N pgbouncer -h 127.0.0.1 -p %s -U root %s", g.env, g.Db.Port(), name)
		return varying.ReplaceAllString(dump, "")
	}
	if got, want := schema("shop"), schema("fixed"); got != want || !strings.Contains(got, "auth_user") {
		g.T.Errorf("the logins' schema is\n%s\nwant Django's tables, and the fixed user's schema\n%s", got, want)
	}
}

func (g *guide) startPgBouncer() (address string) {
	address = harness.FreeAddress(g.T)
	_, port, err := net.SplitHostPort(address)
	g.Must(err)
	users, config := g.Db.File("users.txt"), g.Db.File("pgbouncer.ini")
	g.Must(os.WriteFile(users, []byte("\"pgbouncer\" \"p\"\n\"fixed_app\" \"p\"\n"), 0o644))
	g.Must(os.WriteFile(config, fmt.Appendf(nil, `[databases]
* = host=127.0.0.1 port=%s
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = %s
unix_socket_dir =
pool_mode = transaction
auth_file = %s
%s`, g.Db.Port(), port, users, guideBlock(g.DBWorld, "auth_query")), 0o644))
	program := g.Db.File("pgbouncer" + port) // its user may be unable to enter the tools' directory
	g.shell.Sh("cp %s %s", cluster.Tool("pgbouncer/usr/sbin/pgbouncer"), program)
	p, err := g.Start("pgbouncer", nil, os.Stderr, "setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups",
		"--pdeathsig", "keep", program, "-q", config)
	g.Must(err)
	g.T.Cleanup(p.Kill)
	return address
}

// traffic keeps the table orders busy with overlapping transactions in both databases. None may fail, except during the
// outage that is given to stop.
func (g *guide) traffic() (stop func(outage func())) {
	const order = "BEGIN; INSERT INTO orders DEFAULT VALUES; SELECT pg_sleep(0.4 + random() / 2); COMMIT"
	address, app := g.startPgBouncer(), g.login("shop")
	running, end := context.WithCancel(g.Ctx)
	healthy, beginOutage := context.WithCancel(running)
	var workers sync.WaitGroup
	stop = func(outage func()) {
		beginOutage()
		outage()
		end()
		workers.Wait()
	}
	g.T.Cleanup(func() { stop(func() {}) })
	for database, user := range map[string]string{"shop": app.Username + ":" + app.Password, "fixed": "fixed_app:p"} {
		for range 3 {
			var conn *pgconn.PgConn
			g.Eventually("PgBouncer accepts the login for "+database, func() (err error) {
				conn, err = pgconn.Connect(g.Ctx, "postgresql://"+user+"@"+address+"/"+database+"?sslmode=disable")
				return err
			})
			g.Must(conn.Exec(running, order).Close())
			workers.Go(func() {
				defer conn.Close(g.Ctx)
				var err error
				for err == nil {
					err = conn.Exec(running, order).Close()
				}
				if healthy.Err() == nil {
					g.T.Errorf("an order in %s fails with %v, want no failure", database, err)
				}
			})
		}
	}
	return stop
}
