//go:build integration

package secrets

import (
	"bufio"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

// onAllEngines runs a test with an agent, and a server that is ready for database add.
func onAllEngines(t *testing.T, test func(*harness.Broker, *harness.DBWorld)) {
	for _, engine := range []string{dblogin.PostgreSQL, dblogin.MariaDB, dblogin.MySQL} {
		t.Run(engine, func(t *testing.T) {
			t.Parallel()
			b := harness.NewBroker(t, harness.Bin, 1, "")
			w := &harness.DBWorld{World: b.World}
			w.Db = harness.NewSQLServer(w, engine)
			w.Db.Empower()
			b.Allow("database/shop", "read")
			test(b, w)
		})
	}
}

func TestDatabaseServerIsRestored(t *testing.T) {
	harness.Slow(t)
	onAllEngines(t, func(b *harness.Broker, w *harness.DBWorld) {
		db := w.Db
		w.MustAdmin(db.Add("shop")...)
		older, _ := newLogin(b, w, "shop")
		db.StopServer()
		b.Sh("cp -a %s %s", db.File("data"), db.File("snapshot"))
		db.Start()

		shared := func(field string) string { return b.Sh("countersign-agent secret get 'database/shop#%s'", field) }
		lost := shared("username")
		program := b.Command(b.Members[0], "exec "+asJob+"--on-change exit -- sh -c 'echo; exec sleep 1000'")
		out, err := program.StdoutPipe()
		w.Must(err)
		w.Must(program.Start())
		defer program.Process.Kill()
		_, err = bufio.NewReader(out).ReadString('\n')
		w.Must(err)

		db.StopServer()
		b.Sh("rm -r %s && mv %s %[1]s", db.File("data"), db.File("snapshot"))
		db.Start()
		w.Shows(false, lost, "database", "leases")
		db.Session(shared("username"), shared("password"), "shop")
		err = program.Wait()
		if program.ProcessState.ExitCode() != 5 {
			w.T.Errorf("exec ended with %v, want the exit code 5 for a replaced login", err)
		}
		w.Shows(true, "has lost its login", "audit", "query", "--action", "database.end", "-o", "json")
		w.Shows(true, older.Username, "database", "leases")
		db.Session(older.Username, older.Password, "shop")
		findsOnlyMissingLogins(w)
	})
}

func findsOnlyMissingLogins(w *harness.DBWorld) {
	db := w.Db
	db.Root("CREATE ROLE other")
	db.Root("GRANT other TO broker WITH ADMIN OPTION")
	open := func(server *harness.SQLServer) *dblogin.Session {
		s, err := dblogin.Open(w.Ctx, dblogin.Target{
			Engine: db.Engine, Address: "127.0.0.1:" + server.Port(), Database: "shop", User: "broker", Group: "other",
			NoTLS: true,
		}, harness.BrokerPassword)
		w.Must(err)
		w.T.Cleanup(s.Close)
		return s
	}
	s, made, absent := open(db), dblogin.NewID(), dblogin.NewID()
	w.Must(s.Claim(w.Ctx, made))
	w.Must(s.Create(w.Ctx, dblogin.Login{Password: dblogin.NewPassword(), Life: time.Hour, Connections: 1}))
	expect := func(when string, want ...string) {
		w.T.Helper()
		got, err := s.Missing(w.Ctx, []string{made, absent})
		slices.Sort(got)
		slices.Sort(want)
		if err != nil || !slices.Equal(got, want) {
			w.T.Errorf("%s, the missing logins are %v (%v), want %v", when, got, err, want)
		}
	}
	db.Root("DROP ROLE other")
	expect("without the group", absent)
	if db.Engine == dblogin.PostgreSQL {
		db.Root("ALTER ROLE " + dblogin.Username(made) + " VALID UNTIL 'yesterday'")
		expect("after a lost extension", made, absent)
		s = open(db.Replica())
		expect("on a replica")
		return
	}
	db.Root("SET GLOBAL read_only = 1")
	expect("on a read-only server")
	db.Root("SET GLOBAL read_only = 0")
	db.Root("REVOKE SELECT ON mysql.* FROM broker")
	if got, err := open(db).Missing(w.Ctx, []string{made}); err == nil {
		w.T.Errorf("without the privilege to list accounts, the missing logins are %v, want an error", got)
	}
}
