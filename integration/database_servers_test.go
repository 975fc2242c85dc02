//go:build integration

package integration

import (
	"database/sql"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"

	"countersign.io/countersign/dbcreds"
	"countersign.io/countersign/integration/cluster"
)

const (
	brokerPassword = `first 'password" of the \broker`
	// The group's name needs quoting in both engines.
	oddGroup = "Shop \"app`s"
)

// sqlServer is one of Debian's servers on loopback, with TLS, which logs every statement.
type sqlServer struct {
	*cluster.Process
	w                    *dbWorld
	engine, address, dir string
	argv                 []string
}

// sqlSession runs a statement, and returns the first value of its result.
type sqlSession func(query string) (string, error)

func newSQLServer(w *dbWorld, engine string) *sqlServer {
	needTools(w.t, "setpriv", "openssl")
	needServers(w.t)
	s := &sqlServer{w: w, engine: engine, address: freeAddress(w.t), dir: filepath.Join(w.Dir, engine)}
	s.run("", "install", "-d", s.dir)
	s.run("", "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "1",
		"-subj", "/CN=db", "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", "key.pem", "-out", "ca.pem")
	writeFile(w.t, s.file("password"), []byte(brokerPassword+"\n"))
	if engine == dbcreds.PostgreSQL {
		s.setUpPostgres()
	} else {
		s.setUpMaria()
	}
	return s
}

func (s *sqlServer) file(name string) string { return filepath.Join(s.dir, name) }

func (s *sqlServer) run(stdin string, argv ...string) {
	s.w.t.Helper()
	cmd := exec.CommandContext(s.w.ctx, argv[0], argv[1:]...)
	if cmd.Stdin = strings.NewReader(stdin); argv[0] != "install" {
		cmd.Dir = s.dir
	}
	if out, err := cmd.CombinedOutput(); err != nil {
		s.w.t.Fatalf("%v: %v: %s", argv, err, out)
	}
}

func (s *sqlServer) setUpPostgres() {
	usr, _ := filepath.Abs(unpackedServers + "/usr")
	// PostgreSQL refuses to run as root, and other users may be unable to enter the checkout.
	s.run("", "sh", "-ec", `chmod 755 ..; mkdir lib share; cp -a "$0"/lib/postgresql lib
		cp -a "$0"/share/postgresql share; chown 65534 . key.pem`, usr)
	pg, _ := filepath.Glob(s.file("lib/postgresql/*/bin"))
	as := []string{"setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups", "--pdeathsig", "keep"}
	s.run("", append(as, pg[0]+"/initdb", "--no-sync", "-U", "root", "--locale", "C", "-E", "UTF8", "data")...)
	s.run("host all root 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n", "tee", "data/pg_hba.conf")
	_, port, _ := net.SplitHostPort(s.address)
	s.argv = append(as, pg[0]+"/postgres", "-D", s.file("data"), "-h", "127.0.0.1", "-p", port, "-k", "", "-F",
		"--jit=off", "--log_statement=all", "--ssl=on", "--ssl_cert_file="+s.file("ca.pem"),
		"--ssl_key_file="+s.file("key.pem"))
	s.start()
	const group = `"Shop ""app` + "`" + `s"`
	s.root("SET log_statement = none; CREATE ROLE " + group)
	s.root("CREATE DATABASE shop OWNER " + group)
	s.root("ALTER ROLE root SET log_statement = none") // the test's own statements hold the broker's password
	s.root("CREATE ROLE broker LOGIN PASSWORD '" + strings.ReplaceAll(brokerPassword, "'", "''") + "'")
}

func (s *sqlServer) setUpMaria() {
	usr, _ := filepath.Abs(unpackedServers + "/usr")
	if _, err := os.Stat(usr + "/sbin/mariadbd"); err != nil {
		s.w.t.Skipf("%v: make integration unpacks it", err)
	}
	base := []string{
		usr + "/sbin/mariadbd", "--no-defaults", "--user=root", "--basedir=" + usr, "--datadir=" + s.file("data"),
		"--lc-messages-dir=" + usr + "/share/mysql", "--skip-innodb", "--default-storage-engine=Aria",
		"--tmpdir=" + s.dir,
	}
	tables, err := os.ReadFile(usr + "/share/mysql/mysql_system_tables.sql")
	s.w.must(err)
	s.run("", "mkdir", "data")
	const root = `INSERT INTO global_priv VALUES ('127.0.0.1', 'root', '{"access":18446744073709551615}');`
	s.run("CREATE DATABASE mysql;\nUSE mysql;\n"+string(tables)+root+"\n", append(base, "--bootstrap")...)
	_, port, _ := net.SplitHostPort(s.address)
	s.argv = append(base, "--bind-address=127.0.0.1", "--port="+port, "--socket="+s.file("s"), "--skip-name-resolve",
		"--ssl-cert="+s.file("ca.pem"), "--ssl-key="+s.file("key.pem"),
		"--general-log-file="+s.file("statements"))
	s.start()
	const group = "`Shop \"app``s`"
	s.root("CREATE DATABASE shop")
	s.root("CREATE ROLE " + group)
	s.root("GRANT ALL ON shop.* TO " + group)
	escaped := strings.NewReplacer("'", "''", `\`, `\\`).Replace(brokerPassword)
	s.root("CREATE USER broker IDENTIFIED BY '" + escaped + "'")
	s.root("SET GLOBAL general_log = 1")
}

// empower grants the broker what the help of database add names.
func (s *sqlServer) empower() {
	if s.engine == dbcreds.PostgreSQL {
		s.root(`ALTER ROLE broker CREATEROLE; GRANT "Shop ""app` + "`" + `s" TO broker WITH ADMIN OPTION`)
		return
	}
	s.root("GRANT CREATE USER, PROCESS, CONNECTION ADMIN ON *.* TO broker")
	s.root("GRANT UPDATE ON mysql.* TO broker")
	s.root("GRANT `Shop \"app``s` TO broker WITH ADMIN OPTION")
}

func (s *sqlServer) start() {
	log, err := os.OpenFile(s.file("log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	s.w.must(err)
	s.w.t.Cleanup(func() { log.Close() })
	s.Process, err = s.w.Start(s.engine, nil, log, s.argv...)
	s.w.must(err)
	s.w.t.Cleanup(s.stop)
	s.w.eventually(s.engine+" is up", func() error {
		if s.Exited() {
			s.w.t.Fatalf("%s ended: %s", s.engine, s.logs())
		}
		_, end, err := s.open("root", "", "")
		end()
		return err
	})
}

func (s *sqlServer) stop() {
	if s.engine == dbcreds.PostgreSQL {
		s.Signal(syscall.SIGINT) // its fast shutdown
		<-s.Done()
	}
	s.Kill()
}

func (s *sqlServer) logs() string {
	log, _ := os.ReadFile(s.file("log"))
	statements, _ := os.ReadFile(s.file("statements"))
	return string(log) + string(statements)
}

func (s *sqlServer) open(user, password, database string) (_ sqlSession, end func(), _ error) {
	ctx := s.w.ctx
	if s.engine == dbcreds.MariaDB {
		c := mysql.NewConfig()
		c.Net, c.Addr, c.User, c.Passwd, c.DBName = "tcp", s.address, user, password, database
		c.TLSConfig, c.Logger = "skip-verify", &mysql.NopLogger{}
		connector, err := mysql.NewConnector(c)
		s.w.must(err)
		pool := sql.OpenDB(connector)
		conn, err := pool.Conn(ctx)
		if err != nil {
			return nil, func() { pool.Close() }, err
		}
		return func(query string) (value string, err error) {
			if err = conn.QueryRowContext(ctx, query).Scan(&value); err == sql.ErrNoRows {
				err = nil
			}
			return value, err
		}, func() { conn.Close(); pool.Close() }, nil
	}
	if database == "" {
		database = "postgres"
	}
	c, err := pgconn.ParseConfig(fmt.Sprintf("postgresql://%s:x@%s/%s?sslmode=require", user, s.address, database))
	s.w.must(err)
	c.Password = password
	conn, err := pgconn.ConnectConfig(ctx, c)
	if err != nil {
		return nil, func() {}, err
	}
	return func(query string) (string, error) {
		all, err := conn.Exec(ctx, query).ReadAll()
		if err != nil || len(all[len(all)-1].Rows) == 0 {
			return "", err
		}
		return string(all[len(all)-1].Rows[0][0]), nil
	}, func() { conn.Close(ctx) }, nil
}

// session opens a connection that lasts to the end of the test.
func (s *sqlServer) session(user, password, database string) sqlSession {
	s.w.t.Helper()
	query, end, err := s.open(user, password, database)
	s.w.t.Cleanup(end)
	if err != nil {
		s.w.t.Fatalf("connecting as %s: %v", user, err)
	}
	return query
}

func (s *sqlServer) ask(session sqlSession, query string) string {
	s.w.t.Helper()
	value, err := session(query)
	if err != nil {
		s.w.t.Fatalf("%s: %v", query, err)
	}
	return value
}

func (s *sqlServer) root(query string) string {
	s.w.t.Helper()
	session, end, err := s.open("root", "", "")
	s.w.must(err)
	defer end()
	return s.ask(session, query)
}

// has reports whether a user exists whose name is like the pattern.
func (s *sqlServer) has(user string) bool {
	table := "pg_roles WHERE rolname"
	if s.engine == dbcreds.MariaDB {
		table = "mysql.global_priv WHERE User"
	}
	return s.root("SELECT count(*) FROM "+table+" LIKE '"+user+"'") != "0"
}

// add returns the arguments of database add. Later flags win.
func (s *sqlServer) add(name string, flags ...string) []string {
	return append([]string{
		"database", "add", name, "--engine", s.engine, "--address", s.address, "--database", "shop", "--user", "broker",
		"--group", oddGroup, "--ca-file", s.file("ca.pem"), "--password-file", s.file("password"),
	}, flags...)
}
