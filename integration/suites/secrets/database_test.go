//go:build integration

package secrets

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

func newDBWorld(t *testing.T, engine string) *harness.DBWorld { return newDBWorldOf(t, engine, 1) }

func newDBWorldOf(t *testing.T, engine string, members int) *harness.DBWorld {
	t.Parallel()
	w := &harness.DBWorld{World: harness.NewWorld(t, members, ""), Passwords: []string{harness.BrokerPassword}}
	w.Db = harness.NewSQLServer(w, engine)
	var err error
	w.Node, err = w.NewClient(w.Ctx, "")
	w.Must(err)
	w.MustAdmin("secret", "policy", "set", "database/", "--id", "spiffe://"+harness.TrustDomain+"/db/*", "--can",
		"read")
	return w
}

func TestDatabasePostgreSQL(t *testing.T) { testDatabase(newDBWorld(t, dblogin.PostgreSQL)) }

func TestDatabaseMariaDB(t *testing.T) { testDatabase(newDBWorld(t, dblogin.MariaDB)) }

func TestDatabasePostgreSQL18(t *testing.T) { testDatabase(newDBWorld(t, harness.PostgreSQL18)) }

func TestDatabaseMySQL(t *testing.T) { testDatabase(newDBWorld(t, dblogin.MySQL)) }

func testDatabase(w *harness.DBWorld) {
	t, db := w.T, w.Db
	w.Refuses("WITH ADMIN OPTION", db.Add("shop")...)
	db.Empower()
	harness.WriteFile(t, db.File("wrong"), []byte("not the password"))
	w.Refuses("rejected the management account's user name or password",
		db.Add("shop", "--password-file", db.File("wrong"))...)
	w.Refuses("certificate", db.AddWithoutCA("shop")...)
	w.Refuses("nobody", db.Add("shop", "--group", "nobody")...)
	db.Root("CREATE ROLE app")
	if db.Engine == dblogin.PostgreSQL {
		db.Root("ALTER ROLE app LOGIN") // whoever can switch to the group may set its password
	} else {
		db.Root("GRANT ALL ON *.* TO app")
	}
	db.Root("GRANT app TO broker WITH ADMIN OPTION")
	w.Refuses("keep access after its lease expires", db.Add("shop", "--group", "app")...)
	refusesPowerfulGroups(w)
	w.MustAdmin(db.AddWithoutCA("shop", "--no-tls")...)
	endsUnknownLogins(w)
	w.MustAdmin(db.AddWithoutCA("alias", "--no-tls", "--address", "localhost:"+db.Port())...)
	w.Refuses("same management account", "database", "rotate", "shop")
	w.MustAdmin("database", "delete", "alias", "--confirm", "alias", "--abandon")
	w.MustAdmin(db.Add("shop", "--replace", "--connections", "2", "--max-logins-per-identity", "1")...)
	w.LateCreateFails()

	entry := w.Entry("1")
	w.Entry("2")
	first, session := w.Login("shop", "1")
	db.Ask(session, "CREATE TABLE orders (n int)")
	if s, err := w.Read(w.Members[0], "shop", "1", first.ID); err != nil || s.Id != first.ID || s.Value != nil {
		t.Errorf("a young login was replaced: %v", err)
	}
	if _, err := w.Read(w.Members[0], "shop", "1", ""); !strings.Contains(fmt.Sprint(err), "max-logins-per-identity") {
		t.Errorf("a login beyond the limit: %v", err)
	}
	if db.Engine == dblogin.PostgreSQL {
		w.OwnThings(first, session)
	} else {
		db.Session(first.Username, first.Password, "shop")
	}
	if _, _, err := db.Open(first.Username, first.Password, "shop"); err == nil {
		t.Error("a login got a third connection")
	}

	w.MustAdmin("database", "rotate", "shop")
	if _, _, err := db.Open("broker", harness.BrokerPassword, ""); err == nil {
		t.Error("the broker's old password still works")
	}
	if _, _, err := db.Open("broker", "", ""); err == nil {
		t.Error("the broker needs no password")
	}
	if out := w.MustAdmin("database", "update", "shop", "--ttl", "2h", "-o", "wide"); !strings.Contains(out, " 2h") {
		t.Errorf("the TTL has not changed: %s", out)
	}
	second, other := w.Login("shop", "2")
	if ca, err := os.ReadFile(db.File("ca.pem")); err != nil || second.CA != string(ca) {
		t.Errorf("the login's CA is %q: %v", second.CA, err)
	}
	w.MustAdmin("entry", "delete", entry)
	w.Ended(first, session)
	db.Ask(other, "INSERT INTO orders VALUES (1)")
	if db.Engine == dblogin.PostgreSQL {
		w.GroupOwns(other, "orders")
		db.Ask(other, "DROP TABLE mine")
	}

	// Somebody has dropped the next login already.
	w.Entry("3")
	third, gone := w.Login("shop", "3")
	if db.Engine == dblogin.PostgreSQL {
		db.Ask(db.Session("root", "", "shop"), "DROP OWNED BY "+third.Username)
	}
	db.Root("DROP USER " + third.Username)
	w.MustAdmin("agent", "evict", w.Node.ID)
	w.Ended(second, other)
	w.Shows(false, third.Username, "database", "leases")
	if db.Engine != dblogin.PostgreSQL {
		w.Ended(third, gone)
	}
	w.MustAdmin("database", "delete", "shop", "--confirm", "shop")
	w.Shows(false, "shop", "database", "list")
	if db.Has("cs%") {
		t.Error("a login is left")
	}
	w.FindsNoPassword()
}

// TestDatabaseReplacement watches a login through a real agent.
func TestDatabaseReplacement(t *testing.T) {
	w := newDBWorld(t, dblogin.PostgreSQL)
	w.Db.Empower()
	w.MustAdmin(w.Db.Add("shop", "--ttl", "9s")...)
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/db/self")...)
	conn, err := grpc.NewClient(w.Agent().Endpoint(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	w.Must(err)
	defer conn.Close()
	ctx := metadata.AppendToOutgoingContext(w.Ctx, "workload.spiffe.io", "true")
	watch, err := secretv1.NewSecretsClient(conn).Watch(ctx, &secretv1.WatchRequest{Names: []string{"database/shop"}})
	w.Must(err)
	next := func() (harness.DBLogin, harness.SQLSession) {
		u, err := watch.Recv()
		if w.Must(err); u.Secret == nil {
			t.Fatalf("withdrawn: %v", u.Withdrawn)
		}
		l := w.Parse(u.Secret)
		return l, w.Db.Session(l.Username, l.Password, "shop")
	}
	first, old := next()
	second, session := next()
	w.Db.Ask(old, "SELECT 'both work'")
	w.Db.Session(first.Username, first.Password, "shop")
	w.Ended(first, old)
	w.Db.Ask(session, "SELECT 1")
	w.MustAdmin("secret", "policy", "set", "database/shop", "--id", "spiffe://"+harness.TrustDomain+"/db/self",
		"--deny")
	w.Ended(second, session)
	w.FindsNoPassword()
}

func TestDatabaseFaults(t *testing.T) {
	w := newDBWorld(t, dblogin.PostgreSQL)
	db, m := w.Db, w.Members[0]
	db.Empower()
	w.MustAdmin(db.Add("shop")...)
	w.MustAdmin(db.Add("brief", "--ttl", "6s")...)
	w.Refuses("same management account", "database", "rotate", "shop")
	entry := w.Entry("1")
	w.Entry("2")

	// PostgreSQL is down at create, renew and drop.
	doomed, session := w.Login("shop", "1")
	brief, err := w.Read(m, "brief", "2", "")
	w.Must(err)
	db.StopServer()
	if _, err := w.Read(m, "shop", "2", ""); !strings.Contains(fmt.Sprint(err), "Unavailable") {
		t.Errorf("a login of a database that is down: %v", err)
	}
	w.MustAdmin("entry", "delete", entry)
	w.Shows(true, "stuck", "database", "leases", "shop")
	w.Finds("cannot be dropped, and may still work")
	w.Eventually("the renewal fails, and withdraws nothing", func() error {
		if _, err := w.Read(m, "brief", "2", brief.Id); !strings.Contains(fmt.Sprint(err), "Unavailable") {
			return fmt.Errorf("the answer is %v", err)
		}
		return nil
	})
	if out := w.MustAdmin("database", "leases"); strings.Count(out, "cs_") != 2 {
		t.Errorf("failed reads left leases:\n%s", out)
	}
	db.Start()

	// The member is killed between lease and role. PostgreSQL then makes the role, and nobody hears of it.
	lock := db.Session("root", "", "")
	db.Ask(lock, "BEGIN; LOCK pg_authid IN SHARE MODE")
	go w.Read(m, "brief", "2", "")
	var user string
	w.Eventually("CREATE ROLE waits", func() error {
		user = db.Ask(lock, `SELECT pg_stat_clear_snapshot();
			SELECT application_name FROM pg_stat_activity WHERE query LIKE 'CREATE ROLE%' AND wait_event_type = 'Lock'`)
		if user == "" {
			return errors.New("not yet")
		}
		return nil
	})
	m.Kill()
	db.Ask(lock, "COMMIT")
	w.Must(w.RestartMember(w.Ctx, m))
	if !db.Has(user) {
		t.Log("PostgreSQL gave up before the member was killed")
	}
	w.Ended(doomed, session)
	if w.Shows(false, "cs_", "database", "leases"); db.Has("cs%") {
		t.Error("a login is left")
	}

	// Somebody else changes the broker's password.
	kept, session := w.Login("shop", "2")
	db.Root("ALTER ROLE broker PASSWORD 'second password'")
	w.MustAdmin("database", "delete", "shop", "--confirm", "shop")
	w.Shows(true, "rejected the management account's user name or password", "database", "leases")
	harness.WriteFile(t, db.File("password"), []byte("second password"))
	w.MustAdmin(db.Add("shop", "--replace")...)
	w.Ended(kept, session)
	w.FindsNoPassword()
}

// TestDatabaseRestore starts a backup beside the cluster that it came from.
func TestDatabaseRestore(t *testing.T) {
	w := newDBWorld(t, dblogin.PostgreSQL)
	w.Db.Empower()
	w.MustAdmin(w.Db.Add("shop")...)
	entry := w.Entry("1")
	w.Entry("2")
	l, session := w.Login("shop", "1")
	live, backup := w.Members[0], filepath.Join(w.Dir, "backup")
	w.SetBackupKey()
	w.MustAdmin("backup", "save", backup)

	clone := &cluster.Member{
		Name: live.Name, Dir: filepath.Join(w.Dir, "clone"), Address: harness.FreeAddress(t),
		Health: harness.FreeAddress(t),
	}
	clone.Socket = strings.Replace(live.Socket, live.Dir, clone.Dir, 1)
	conf, err := os.ReadFile(filepath.Join(live.Dir, "server.yaml"))
	w.Must(errors.Join(err, os.Mkdir(clone.Dir, 0o700)))
	own := filepath.Join(clone.Dir, "server.yaml")
	harness.WriteFile(t, own, []byte(strings.NewReplacer(
		live.Dir, clone.Dir, live.Address, clone.Address, live.Health, clone.Health).Replace(string(conf))))
	_, err = clone.Admin(w.Ctx, harness.Bin, "backup", "restore", backup, "-c", own, "--key", w.BackupKey())
	w.Must(err)
	w.Must(w.RestartMember(w.Ctx, clone))
	w.Members = []*cluster.Member{clone, live}

	live.Stop() // its looks for finished migrations would be in the log too
	before := strings.Count(w.Db.Logs(), "\n")
	w.MustAdmin("entry", "delete", entry)
	w.Shows(true, "countersign database resume shop", "database", "leases")
	w.Refuses("countersign database resume shop", "database", "rotate", "shop")
	w.Refuses("countersign database resume shop", w.Db.Add("shop", "--replace")...)
	w.Finds("countersign database resume shop")
	if _, err := w.Read(clone, "shop", "2", ""); !strings.Contains(fmt.Sprint(err), "database resume shop") {
		t.Errorf("the restored cluster answers: %v", err)
	}
	if strings.Count(w.Db.Logs(), "\n") != before {
		t.Error("the restored cluster touched the database")
	}
	w.Db.Ask(session, "SELECT 1")
	w.MustAdmin("database", "resume", "shop")
	w.Ended(l, session)
	_, err = w.Read(clone, "shop", "2", "")
	w.Must(err)
}
