//go:build integration

package secrets

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

const (
	replicas  = 6
	lifetimes = 3

	// The restarts are spread over a quarter of loginMaxTTL, and the last has a twelfth of it to spare. Both must be
	// long beside a restart on a busy machine, and all lifetimes must fit into the harness's time limit.
	loginTTL, loginMaxTTL = 40 * time.Second, 80 * time.Second
)

// service is an application on one database. Its processes print the URL that they were given, and the test sends
// their queries for as long as they run.
type service struct {
	b        *harness.Broker
	w        *harness.DBWorld
	database string
	launcher string // the start of a command line that sets URL
	version  atomic.Int32

	mu               sync.Mutex // guards what follows
	down, mostDown   int
	restarts, rounds int
	slowest          time.Duration
}

// TestDatabaseReplicas runs replicas under traffic, migrations and dumps, once with logins and once as a fixed user.
func TestDatabaseReplicas(t *testing.T) {
	harness.Slow(t, "mariadb-dump")
	for _, engine := range []string{dblogin.PostgreSQL, harness.PostgreSQL18, dblogin.MariaDB} {
		t.Run(engine, func(t *testing.T) { testReplicas(t, engine) })
	}
}

func testReplicas(t *testing.T, engine string) {
	t.Parallel()
	b := harness.NewBroker(t, harness.Bin, 1, "")
	w := &harness.DBWorld{World: b.World}
	w.Db = harness.NewSQLServer(w, engine)
	w.Db.Empower()
	w.Db.Root("CREATE DATABASE fixed")
	if engine == dblogin.MariaDB {
		w.Db.Root("GRANT ALL ON shop.* TO broker WITH GRANT OPTION")
		w.Db.Root("GRANT ALL ON fixed.* TO fixed IDENTIFIED BY 'fixed'")
	} else {
		w.Db.Root("CREATE USER fixed PASSWORD 'fixed'; ALTER DATABASE fixed OWNER TO fixed")
	}
	w.MustAdmin(w.Db.Add("shop", "--ttl", loginTTL.String(), "--max-ttl", loginMaxTTL.String())...)
	b.Allow("database/shop", "read")
	ours := &service{b: b, w: w, database: "shop", launcher: asJob + "--on-change exit --"}
	fixed := &service{b: b, w: w, database: "fixed", launcher: "env URL=sql://fixed:fixed@127.0.0.1"}

	ctx, stop := context.WithCancel(w.Ctx)
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()
	for _, s := range []*service{ours, fixed} {
		s.createArchive()
		for range replicas {
			running.Go(func() { s.supervise(ctx) })
		}
	}
	for range lifetimes {
		over := time.After(loginMaxTTL)
		finishOurs, finishFixed := ours.migrateAndDump(), fixed.migrateAndDump()
		<-over // the migration's login expires during the dump
		finishOurs()
		finishFixed()
	}
	stop()
	running.Wait()
	for _, s := range []*service{ours, fixed} {
		t.Logf("%s: %d rounds of queries, the slowest in %v; %d restarts, at most %d at once",
			s.database, s.rounds, s.slowest, s.restarts, s.mostDown)
		if s.rounds == 0 || s.mostDown > replicas/2 {
			t.Errorf("%s: want traffic, and half of the replicas running at all times", s.database)
		}
	}
	if ours.restarts < replicas*(lifetimes-1) || fixed.restarts > 0 {
		t.Error("want a restart in each lifetime of a login, and none for the fixed user")
	}
	w.Shows(true, "cs_", "audit", "query", "--action", "database.end", "-o", "json")
	w.Shows(true, "cs_", "audit", "query", "--action", "database.extend", "-o", "json")
	w.Shows(engine == dblogin.MariaDB, "waiting", "database", "leases")
}

func (s *service) connect(line string) (harness.SQLSession, func(), error) {
	login, err := url.Parse(strings.TrimSpace(line))
	if err != nil {
		return nil, func() {}, err
	}
	password, _ := login.User.Password()
	return s.w.Db.Open(login.User.Username(), password, s.database)
}

// job runs statements with the login of a new process.
func (s *service) job(statements ...string) (disconnect func()) {
	session, disconnect, err := s.connect(s.b.Sh("%s printenv URL", s.launcher))
	s.w.Must(err)
	for _, statement := range statements {
		s.w.Db.Ask(session, statement)
	}
	return disconnect
}

// createArchive makes a table whose dump does not fit into a pipe.
func (s *service) createArchive() {
	s.job("CREATE TABLE zarchive AS SELECT repeat('x', 2000000) AS old", "CREATE TABLE customers (id int)")()
}

// migrateAndDump adds objects that work with their owner's rights. It then starts a dump, which stalls until finish.
func (s *service) migrateAndDump() (finish func()) {
	db, n := s.w.Db, s.version.Load()+1
	script := `CREATE TABLE ordersN (id int PRIMARY KEY); INSERT INTO ordersN VALUES (1);
		CREATE TABLE linesN (id int REFERENCES ordersN (id)); CREATE VIEW knownN AS SELECT * FROM customers; `
	dumper := "env PATH=" + db.File("bin") + ":$PATH pg_dump -U root"
	if db.Engine == dblogin.MariaDB {
		script += "CREATE TRIGGER checksN BEFORE INSERT ON linesN FOR EACH ROW SET NEW.id = 1"
		dumper = cluster.Tool("mariadb-dump/usr/bin/mariadb-dump") + " --no-defaults -u root --single-transaction"
	} else {
		script += "CREATE TABLE eventsN (day int) PARTITION BY LIST (day)"
	}
	script = strings.NewReplacer("sN", fmt.Sprint("s", n), "nN", fmt.Sprint("n", n)).Replace(script)
	disconnect := s.job(strings.Split(script, ";")...)
	defer disconnect()
	s.version.Store(n)

	dump := s.b.Command(s.b.Members[0], fmt.Sprintf("exec %s -h 127.0.0.1 --port %s %s", dumper, db.Port(), s.database))
	out, err := dump.StdoutPipe()
	s.w.Must(err)
	s.w.Must(dump.Start())
	_, err = out.Read(make([]byte, 1)) // pg_dump has its locks by now
	s.w.Must(err)
	return func() {
		_, err := io.Copy(io.Discard, out)
		s.w.Must(err)
		s.w.Must(dump.Wait())
		if db.Engine == dblogin.PostgreSQL {
			s.w.Shows(false, "waiting", "database", "leases")
			s.job(fmt.Sprintf("CREATE TABLE today%d PARTITION OF events%[1]d DEFAULT", n))()
		}
	}
}

// supervise restarts a replica until ctx ends, or a query fails.
func (s *service) supervise(ctx context.Context) {
	for restarted := false; ctx.Err() == nil; restarted = true {
		began := time.Now()
		if err := s.runReplica(ctx, restarted); err != nil {
			s.w.T.Errorf("a replica of %s failed after %v: %v", s.database, time.Since(began), err)
			return
		}
		if ctx.Err() != nil {
			return
		}
		if age := time.Since(began); age < loginMaxTTL*2/3 {
			s.w.T.Errorf("a replica was stopped after %v, before the last third of its login's life", age)
		}
		s.count(func() {
			s.restarts++
			s.down++
			s.mostDown = max(s.mostDown, s.down)
		})
	}
}

func (s *service) count(update func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	update()
}

func (s *service) runReplica(ctx context.Context, restarted bool) error {
	cmd := s.b.Command(s.b.Members[0], "exec "+s.launcher+" sh -c 'printenv URL; exec sleep 1000'")
	out, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	defer func() { _ = cmd.Process.Kill() }()
	login, err := bufio.NewReader(out).ReadString('\n')
	alive, exited := context.WithCancel(ctx)
	go func() {
		_ = cmd.Wait() // a stop by exec is an error
		exited()
	}()
	if restarted {
		s.count(func() { s.down-- })
	}
	for err == nil && alive.Err() == nil {
		err = s.useConnection(alive, login)
	}
	return err
}

// useConnection sends queries for a few seconds, as a pool does before it replaces a connection.
func (s *service) useConnection(ctx context.Context, login string) error {
	session, disconnect, err := s.connect(login)
	defer disconnect()
	if err != nil {
		return err
	}
	for range 12 {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(500 * time.Millisecond):
		}
		began := time.Now()
		for n := range s.version.Load() {
			for _, query := range []string{"INSERT INTO lines%d VALUES (1)", "SELECT count(*) FROM known%d"} {
				if _, err := session(fmt.Sprintf(query, n+1)); err != nil {
					return err
				}
			}
		}
		s.count(func() {
			s.rounds++
			s.slowest = max(s.slowest, time.Since(began))
		})
	}
	return nil
}
