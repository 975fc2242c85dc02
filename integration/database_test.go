//go:build integration

package integration

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/dbcreds"
	"countersign.io/countersign/integration/cluster"
)

// dbWorld is a cluster and one server. It asks for logins as an agent does, for any user ID.
type dbWorld struct {
	*world
	db        *sqlServer
	node      *cluster.Client
	passwords []string
}

type dbLogin struct{ ID, Username, Password, URL string }

func newDBWorld(t *testing.T, engine string) *dbWorld { return newDBWorldOf(t, engine, 1) }

func newDBWorldOf(t *testing.T, engine string, members int) *dbWorld {
	t.Parallel()
	w := &dbWorld{world: newWorld(t, members, ""), passwords: []string{brokerPassword}}
	w.db = newSQLServer(w, engine)
	var err error
	w.node, err = w.NewClient(w.ctx, "")
	w.must(err)
	w.admin("secret", "policy", "set", "database/", "--id", "spiffe://"+trustDomain+"/db/*", "--can", "read")
	return w
}

func (w *dbWorld) must(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

func (w *dbWorld) entry(uid string) string {
	return w.createEntry("-s", "unix:uid:"+uid, "-s", "agent:kind:join_token",
		"--id", "spiffe://"+trustDomain+"/db/"+uid)
}

func (w *dbWorld) parse(s *secretv1.Secret) (l dbLogin) {
	w.must(json.Unmarshal(s.GetValue(), &l))
	l.ID, w.passwords = s.Id, append(w.passwords, l.Password)
	return l
}

func (w *dbWorld) read(m *cluster.Member, name, uid, have string) (*secretv1.Secret, error) {
	conn, err := w.node.Dial(m.Address)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	resp, err := secretv1.NewBrokerClient(conn).ReadSecret(w.ctx, &secretv1.ReadSecretRequest{
		Evidence: &workloadv1.Evidence{Selectors: []string{"unix:uid:" + uid}},
		Get:      &secretv1.GetRequest{Name: "database/" + name}, Have: have,
	})
	if resp.GetRefused() != nil {
		return nil, fmt.Errorf("refused: %v", resp.Refused)
	}
	return resp.GetSecret(), err
}

func (w *dbWorld) login(name, uid string) (dbLogin, sqlSession) {
	w.t.Helper()
	s, err := w.read(w.Members[0], name, uid, "")
	w.must(err)
	l := w.parse(s)
	return l, w.db.session(l.Username, l.Password, "shop")
}

func (w *dbWorld) refuses(text string, args ...string) {
	w.t.Helper()
	if out, err := w.Members[0].Admin(w.ctx, bin, args...); err == nil || !strings.Contains(out+err.Error(), text) {
		w.t.Fatalf("%v: want %q: %s %v", args, text, out, err)
	}
}

// finds requires a finding of countersign check, whose exit code then says that there is an error.
func (w *dbWorld) finds(text string) {
	w.t.Helper()
	out, err := exec.Command(filepath.Join(bin, "countersign"), "check", "--socket", w.Members[0].Socket).Output()
	if err == nil || !strings.Contains(strings.Join(strings.Fields(string(out)), " "), text) {
		w.t.Fatalf("want %q: %s %v", text, out, err)
	}
}

// shows waits until a command's output has the text, or lacks it.
func (w *dbWorld) shows(want bool, text string, args ...string) {
	w.t.Helper()
	w.eventually(fmt.Sprintf("%v shows %q: %v", args, text, want), func() error {
		if out := w.admin(args...); strings.Contains(out, text) != want {
			return errors.New(out)
		}
		return nil
	})
}

// ended waits until a lease is gone. By then its login and its session must be.
func (w *dbWorld) ended(l dbLogin, session sqlSession) {
	w.t.Helper()
	w.shows(false, l.Username, "database", "leases")
	if _, err := session("SELECT 1"); err == nil || w.db.has(l.Username) {
		w.t.Fatalf("%s has outlasted its lease; its session says: %v", l.Username, err)
	}
}

func (w *dbWorld) findsNoPassword() {
	texts := map[string]string{"the database's log": w.db.logs()}
	if !strings.Contains(w.db.logs(), "cs_") {
		w.t.Error("the database logs no statements")
	}
	w.must(filepath.WalkDir(w.Dir, func(path string, d fs.DirEntry, err error) error {
		if path == w.db.dir {
			return filepath.SkipDir
		}
		if err == nil && d.Type().IsRegular() {
			raw, _ := os.ReadFile(path)
			texts[path] = string(raw)
		}
		return nil
	}))
	for where, text := range texts {
		for _, p := range w.passwords {
			if strings.Contains(text, p) {
				w.t.Errorf("%s holds a password", where)
			}
		}
	}
	// The test cannot know a rotated password, but it knows the form.
	if m := regexp.MustCompile(`'[A-Z2-7]{26}'`).FindString(w.db.logs()); m != "" {
		w.t.Errorf("the database's log holds %s", m)
	}
}

func TestDatabasePostgreSQL(t *testing.T) { testDatabase(newDBWorld(t, dbcreds.PostgreSQL)) }

func TestDatabaseMariaDB(t *testing.T) { testDatabase(newDBWorld(t, dbcreds.MariaDB)) }

func testDatabase(w *dbWorld) {
	t, db := w.t, w.db
	w.refuses("WITH ADMIN OPTION", db.add("shop")...)
	db.empower()
	writeFile(t, db.file("wrong"), []byte("not the password"))
	w.refuses("refuses the broker's user or password", db.add("shop", "--password-file", db.file("wrong"))...)
	w.refuses("certificate", db.add("shop", "--ca-file", "")...)
	w.refuses("nobody", db.add("shop", "--group", "nobody")...)
	if db.root("CREATE ROLE app"); db.engine == dbcreds.PostgreSQL {
		db.root("ALTER ROLE app LOGIN") // a login acts as the group, and may so set the group's password
	} else {
		db.root("GRANT ALL ON *.* TO app")
	}
	db.root("GRANT app TO broker WITH ADMIN OPTION")
	w.refuses("outlast its lease", db.add("shop", "--group", "app")...)
	w.admin(db.add("shop", "--ca-file", "", "--no-tls")...)
	w.admin(db.add("shop", "--replace", "--connections", "2", "--max-logins-per-identity", "1")...)
	w.lateCreateFails()

	entry := w.entry("1")
	w.entry("2")
	first, session := w.login("shop", "1")
	db.ask(session, "CREATE TABLE orders (n int)")
	if s, err := w.read(w.Members[0], "shop", "1", first.ID); err != nil || s.Id != first.ID || s.Value != nil {
		t.Errorf("a young login was replaced: %v", err)
	}
	if _, err := w.read(w.Members[0], "shop", "1", ""); !strings.Contains(fmt.Sprint(err), "max-logins-per-identity") {
		t.Errorf("a login beyond the limit: %v", err)
	}
	if db.engine == dbcreds.PostgreSQL {
		w.ownThings(first, session)
	} else {
		db.session(first.Username, first.Password, "shop")
	}
	if _, _, err := db.open(first.Username, first.Password, "shop"); err == nil {
		t.Error("a login got a third connection")
	}

	w.admin("database", "rotate", "shop")
	if _, _, err := db.open("broker", brokerPassword, ""); err == nil {
		t.Error("the broker's old password still works")
	}
	if _, _, err := db.open("broker", "", ""); err == nil {
		t.Error("the broker needs no password")
	}
	second, other := w.login("shop", "2")
	w.admin("entry", "delete", entry)
	w.ended(first, session)
	db.ask(other, "INSERT INTO orders VALUES (1)")
	if db.engine == dbcreds.PostgreSQL {
		db.ask(other, "DROP TABLE mine")
	}

	// Somebody has dropped the next login already.
	w.entry("3")
	third, gone := w.login("shop", "3")
	db.root("DROP USER " + third.Username)
	w.admin("agent", "evict", w.node.ID)
	w.ended(second, other)
	if w.shows(false, third.Username, "database", "leases"); db.engine == dbcreds.MariaDB {
		w.ended(third, gone)
	}
	w.admin("database", "delete", "shop", "--confirm", "shop")
	w.shows(false, "shop", "database", "list")
	if db.has("cs%") {
		t.Error("a login is left")
	}
	w.findsNoPassword()
}

// ownThings has a login make objects of its own in two databases, and hold a lock on its role.
func (w *dbWorld) ownThings(l dbLogin, session sqlSession) {
	db := w.db
	if owner := db.ask(session, "SELECT tableowner FROM pg_tables WHERE tablename = 'orders'"); owner != oddGroup {
		w.t.Errorf("the table belongs to %s", owner)
	}
	db.ask(session, "SET ROLE NONE; CREATE TABLE mine (n int)")
	db.ask(session, "ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC")
	elsewhere := db.session(l.Username, l.Password, "postgres")
	db.ask(elsewhere, "SET ROLE NONE; SELECT lo_create(0)")
	db.ask(elsewhere, "BEGIN; ALTER ROLE SESSION_USER PASSWORD 'other'")
}

// lateCreateFails plays a member that stalls after its claim, while the leader sweeps the lease.
func (w *dbWorld) lateCreateFails() {
	open := func() *dbcreds.Session {
		s, err := dbcreds.Open(w.ctx, dbcreds.Target{
			Engine: w.db.engine, Address: w.db.address, Database: "shop", User: "broker", Group: oddGroup, NoTLS: true,
		}, brokerPassword)
		w.must(err)
		w.t.Cleanup(s.Close)
		return s
	}
	member, leader, id := open(), open(), dbcreds.NewID()
	w.must(errors.Join(member.Claim(w.ctx, id), member.Lock(w.ctx)))
	if leader.Lock(w.ctx) == nil {
		w.t.Error("two sessions have the lock")
	}
	// In MariaDB any login can take a claim, again and again, so disabling must not wait until there is none.
	w.must(leader.Disable(w.ctx, id))
	if err := member.Lock(w.ctx); err != nil {
		w.t.Errorf("disabling waited for the end of a claim: %v", err)
	}
	w.must(leader.Drop(w.ctx, id))
	err := member.Create(w.ctx, dbcreds.Login{Password: dbcreds.NewPassword(), Life: time.Hour, Connections: 1})
	if err == nil || w.db.has("cs%") {
		w.t.Fatalf("a login was made after its sweep: %v", err)
	}
}

// TestDatabaseReplacement watches a login through a real agent.
func TestDatabaseReplacement(t *testing.T) {
	w := newDBWorld(t, dbcreds.PostgreSQL)
	w.db.empower()
	w.admin(w.db.add("shop", "--ttl", "9s")...)
	w.createEntry(append(uidSelectors(), "--id", "spiffe://"+trustDomain+"/db/self")...)
	conn, err := grpc.NewClient(w.agent().Endpoint(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	w.must(err)
	defer conn.Close()
	ctx := metadata.AppendToOutgoingContext(w.ctx, "workload.spiffe.io", "true")
	watch, err := secretv1.NewSecretsClient(conn).Watch(ctx, &secretv1.WatchRequest{Names: []string{"database/shop"}})
	w.must(err)
	next := func() (dbLogin, sqlSession) {
		u, err := watch.Recv()
		if w.must(err); u.Secret == nil {
			t.Fatalf("withdrawn: %v", u.Withdrawn)
		}
		l := w.parse(u.Secret)
		return l, w.db.session(l.Username, l.Password, "shop")
	}
	first, old := next()
	second, session := next()
	w.db.ask(old, "SELECT 'both work'")
	w.db.session(first.Username, first.Password, "shop")
	w.ended(first, old)
	w.db.ask(session, "SELECT 1")
	w.admin("secret", "policy", "set", "database/shop", "--id", "spiffe://"+trustDomain+"/db/self", "--deny")
	w.ended(second, session)
	w.findsNoPassword()
}

func TestDatabaseFaults(t *testing.T) {
	w := newDBWorld(t, dbcreds.PostgreSQL)
	db, m := w.db, w.Members[0]
	db.empower()
	w.admin(db.add("shop")...)
	w.admin(db.add("brief", "--ttl", "6s")...)
	w.refuses("same broker", "database", "rotate", "shop")
	entry := w.entry("1")
	w.entry("2")

	// PostgreSQL is down at create, renew and drop.
	doomed, session := w.login("shop", "1")
	brief, err := w.read(m, "brief", "2", "")
	w.must(err)
	db.stop()
	if _, err := w.read(m, "shop", "2", ""); !strings.Contains(fmt.Sprint(err), "Unavailable") {
		t.Errorf("a login of a database that is down: %v", err)
	}
	w.admin("entry", "delete", entry)
	w.shows(true, "stuck", "database", "leases", "shop")
	w.finds("cannot be ended")
	w.eventually("the renewal fails, and withdraws nothing", func() error {
		if _, err := w.read(m, "brief", "2", brief.Id); !strings.Contains(fmt.Sprint(err), "Unavailable") {
			return fmt.Errorf("the answer is %v", err)
		}
		return nil
	})
	if out := w.admin("database", "leases"); strings.Count(out, "cs_") != 2 {
		t.Errorf("failed reads left leases:\n%s", out)
	}
	db.start()

	// The member is killed between lease and role. PostgreSQL then makes the role, and nobody hears of it.
	lock := db.session("root", "", "")
	db.ask(lock, "BEGIN; LOCK pg_authid IN SHARE MODE")
	go w.read(m, "brief", "2", "")
	var user string
	w.eventually("CREATE ROLE waits", func() error {
		user = db.ask(lock, `SELECT pg_stat_clear_snapshot();
			SELECT application_name FROM pg_stat_activity WHERE query LIKE 'CREATE ROLE%' AND wait_event_type = 'Lock'`)
		if user == "" {
			return errors.New("not yet")
		}
		return nil
	})
	m.Kill()
	db.ask(lock, "COMMIT")
	w.must(w.RestartMember(w.ctx, m))
	if !db.has(user) {
		t.Log("PostgreSQL gave up before the member was killed")
	}
	w.ended(doomed, session)
	if w.shows(false, "cs_", "database", "leases"); db.has("cs%") {
		t.Error("a login is left")
	}

	// Somebody else changes the broker's password.
	kept, session := w.login("shop", "2")
	db.root("ALTER ROLE broker PASSWORD 'second password'")
	w.admin("database", "delete", "shop", "--confirm", "shop")
	w.shows(true, "refuses the broker's user or password", "database", "leases")
	writeFile(t, db.file("password"), []byte("second password"))
	w.admin(db.add("shop", "--replace")...)
	w.ended(kept, session)
	w.findsNoPassword()
}

// TestDatabaseRestore starts a backup beside the cluster that it came from.
func TestDatabaseRestore(t *testing.T) {
	w := newDBWorld(t, dbcreds.PostgreSQL)
	w.db.empower()
	w.admin(w.db.add("shop")...)
	entry := w.entry("1")
	w.entry("2")
	l, session := w.login("shop", "1")
	live, backup := w.Members[0], filepath.Join(w.Dir, "backup")
	w.admin("backup", "save", backup)

	clone := &cluster.Member{
		Name: live.Name, Dir: filepath.Join(w.Dir, "clone"), Address: freeAddress(t), Health: freeAddress(t),
	}
	clone.Socket = strings.Replace(live.Socket, live.Dir, clone.Dir, 1)
	conf, err := os.ReadFile(filepath.Join(live.Dir, "server.yaml"))
	w.must(errors.Join(err, os.Mkdir(clone.Dir, 0o700)))
	own := filepath.Join(clone.Dir, "server.yaml")
	writeFile(t, own, []byte(strings.NewReplacer(
		live.Dir, clone.Dir, live.Address, clone.Address, live.Health, clone.Health).Replace(string(conf))))
	_, err = clone.Admin(w.ctx, bin, "backup", "restore", backup, "-c", own, "--key", "file:"+live.Dir+"/data/kek")
	w.must(err)
	w.must(w.RestartMember(w.ctx, clone))
	w.Members = []*cluster.Member{clone, live}

	before := strings.Count(w.db.logs(), "\n")
	w.admin("entry", "delete", entry)
	w.shows(true, "countersign database resume shop", "database", "leases")
	w.refuses("countersign database resume shop", "database", "rotate", "shop")
	w.refuses("countersign database resume shop", w.db.add("shop", "--replace")...)
	w.finds("countersign database resume shop")
	if _, err := w.read(clone, "shop", "2", ""); !strings.Contains(fmt.Sprint(err), "database resume shop") {
		t.Errorf("the restored cluster answers: %v", err)
	}
	if strings.Count(w.db.logs(), "\n") != before {
		t.Error("the restored cluster touched the database")
	}
	w.db.ask(session, "SELECT 1")
	live.Stop()
	w.admin("database", "resume", "shop")
	w.ended(l, session)
	_, err = w.read(clone, "shop", "2", "")
	w.must(err)
}
