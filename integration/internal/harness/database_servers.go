package harness

import (
	"database/sql"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/secrets/dblogin"
)

const (
	// These select a version for NewSQLServer. dblogin.PostgreSQL is Debian's.
	PostgreSQL16   = "postgresql16"
	PostgreSQL18   = "postgresql18"
	BrokerPassword = `first 'password" of the \broker`
	// The group's name needs quoting in every engine.
	oddGroup = "Shop \"app`s"
)

// SQLServer is a database server on loopback, with TLS, which logs every statement.
type SQLServer struct {
	*cluster.Process
	w                    *DBWorld
	Engine, address, dir string
	argv                 []string
}

// SQLSession runs a statement, and returns the first value of its result.
type SQLSession func(query string) (string, error)

func NewSQLServer(w *DBWorld, engine string) *SQLServer {
	NeedPrograms(w.T, "setpriv", "openssl")
	s := &SQLServer{w: w, Engine: engine, address: FreeAddress(w.T), dir: filepath.Join(w.Dir, engine)}
	s.run("", "install", "-d", s.dir)
	s.run("", "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "1",
		"-subj", "/CN=db", "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", "key.pem", "-out", "ca.pem")
	WriteFile(w.T, s.File("password"), []byte(BrokerPassword+"\n"))
	// PostgreSQL refuses to run as root, and other users may be unable to enter the tools' directory.
	switch engine {
	case dblogin.PostgreSQL:
		s.run("", "sh", "-ec", `mkdir lib share; cp -a "$0"/lib/postgresql lib; cp -a "$0"/share/postgresql share
			ln -s lib/postgresql/*/bin bin`, cluster.Tool("servers/usr"))
		s.setUpPostgres()
	case PostgreSQL16, PostgreSQL18:
		tool := cluster.Tool(strings.TrimSuffix(engine, "18"))
		NeedCondaProgram(w.T, tool+"/bin/postgres")
		// Its programs hold the path of their installation, so a plain copy would not run.
		s.run("", "sh", "-ec", `micromamba env export --explicit -p "$0" >packages.txt
			micromamba create -qy -p "$PWD/env" --override-channels -c conda-forge -f packages.txt
			ln -s env/bin bin`, tool)
		s.Engine = dblogin.PostgreSQL
		s.setUpPostgres()
	case dblogin.MySQL:
		s.setUpMySQL()
	default:
		s.setUpMaria()
	}
	return s
}

func (s *SQLServer) File(name string) string { return filepath.Join(s.dir, name) }

func (s *SQLServer) run(stdin string, argv ...string) {
	s.w.T.Helper()
	cmd := exec.CommandContext(s.w.Ctx, argv[0], argv[1:]...)
	if cmd.Stdin = strings.NewReader(stdin); argv[0] != "install" {
		cmd.Dir = s.dir
	}
	if out, err := cmd.CombinedOutput(); err != nil {
		s.w.T.Fatalf("%v: %v: %s", argv, err, out)
	}
}

func (s *SQLServer) setUpPostgres() {
	s.run("", "sh", "-ec", "chmod 755 ..; chown 65534 . key.pem")
	as := []string{"setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups", "--pdeathsig", "keep"}
	s.run("", append(as, s.File("bin/initdb"), "-N", "-U", "root", "--locale", "C", "-E", "UTF8", "data")...)
	s.run("host all root 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n", "tee", "data/pg_hba.conf")
	_, port, _ := net.SplitHostPort(s.address)
	s.argv = append(as, s.File("bin/postgres"), "-D", s.File("data"), "-h", "127.0.0.1", "-p", port, "-k", "", "-F",
		"--jit=off", "--log_statement=all", "--ssl=on", "--ssl_cert_file="+s.File("ca.pem"),
		"--ssl_key_file="+s.File("key.pem"), "--max_prepared_transactions=4")
	s.Start()
	const group = `"Shop ""app` + "`" + `s"`
	s.Root("SET log_statement = none; CREATE ROLE " + group)
	s.Root("CREATE DATABASE shop OWNER " + group)
	s.Root("ALTER ROLE root SET log_statement = none") // the test's own statements hold the broker's password
	s.Root("CREATE ROLE broker LOGIN PASSWORD '" + strings.ReplaceAll(BrokerPassword, "'", "''") + "'")
}

// Replica restarts PostgreSQL, and starts a streaming replica of it. A commit then waits until the replica shows it.
func (s *SQLServer) Replica() *SQLServer {
	s.StopServer()
	s.run("host replication root 127.0.0.1/32 trust\n", "tee", "-a", "data/pg_hba.conf")
	s.run("", "sh", "-ec", "cp -a data replica; touch replica/standby.signal")
	r := *s
	r.address = FreeAddress(s.w.T)
	r.argv = append(slices.Clone(s.argv), "-D", s.File("replica"), "-p", r.Port(),
		"--primary_conninfo=host=127.0.0.1 user=root sslmode=disable port="+s.Port())
	s.argv = append(s.argv, "--synchronous_standby_names=*", "--synchronous_commit=remote_apply")
	s.Start()
	r.Start()
	return &r
}

// Restart restarts the server with further arguments.
func (s *SQLServer) Restart(args ...string) {
	s.StopServer()
	s.argv = append(s.argv, args...)
	s.Start()
}

// Port returns the port on which the server listens.
func (s *SQLServer) Port() string {
	_, port, _ := net.SplitHostPort(s.address)
	return port
}

// Group returns the quoted name of the group.
func (s *SQLServer) Group() string {
	quote := "`"
	if s.Engine == dblogin.PostgreSQL {
		quote = `"`
	}
	return quote + strings.ReplaceAll(oddGroup, quote, quote+quote) + quote
}

func (s *SQLServer) setUpMySQL() {
	base := []string{
		cluster.Tool("mysql/bin/mysqld"), "--no-defaults", "--user=root", "--datadir=" + s.File("data"),
		"--tmpdir=" + s.dir, "--skip-log-bin", "--innodb-redo-log-capacity=8M", "--innodb-flush-method=nosync",
		"--performance-schema=off",
	}
	NeedCondaProgram(s.w.T, base[0])
	s.run("", append(base, "--initialize-insecure")...)
	s.startMaria(append(base, "--mysqlx=off"))
	// Managed servers demand strong passwords.
	s.Root("INSTALL COMPONENT 'file://component_validate_password'")
}

func (s *SQLServer) setUpMaria() {
	usr := cluster.Tool("servers/usr")
	base := []string{
		usr + "/sbin/mariadbd", "--no-defaults", "--user=root", "--basedir=" + usr, "--datadir=" + s.File("data"),
		"--lc-messages-dir=" + usr + "/share/mysql", "--skip-innodb", "--default-storage-engine=Aria",
		"--tmpdir=" + s.dir,
	}
	tables, err := os.ReadFile(usr + "/share/mysql/mysql_system_tables.sql")
	s.w.Must(err)
	s.run("", "mkdir", "data")
	const root = `INSERT INTO global_priv VALUES ('127.0.0.1', 'root', '{"access":18446744073709551615}');`
	s.run("CREATE DATABASE mysql;\nUSE mysql;\n"+string(tables)+root+"\n", append(base, "--bootstrap")...)
	plugins := cluster.Tool("mariadb-plugins/usr/lib/mysql/plugin")
	s.startMaria(append(base, "--skip-name-resolve", "--plugin-dir="+plugins))
}

// startMaria starts MariaDB or MySQL, and creates the database, the group and the broker.
func (s *SQLServer) startMaria(base []string) {
	s.argv = append(base, "--bind-address=127.0.0.1", "--port="+s.Port(), "--socket="+s.File("s"),
		"--ssl-cert="+s.File("ca.pem"), "--ssl-key="+s.File("key.pem"),
		"--general-log-file="+s.File("statements"))
	s.Start()
	const group = "`Shop \"app``s`"
	s.Root("CREATE DATABASE shop")
	s.Root("CREATE ROLE " + group)
	s.Root("GRANT ALL ON shop.* TO " + group)
	escaped := strings.NewReplacer("'", "''", `\`, `\\`).Replace(BrokerPassword)
	s.Root("CREATE USER broker IDENTIFIED BY '" + escaped + "'")
	s.Root("SET GLOBAL general_log = 1")
}

// Empower grants the broker what the help of database add names.
func (s *SQLServer) Empower() {
	if s.Engine == dblogin.PostgreSQL {
		s.Root(`ALTER ROLE broker CREATEROLE; GRANT "Shop ""app` + "`" + `s" TO broker WITH ADMIN OPTION`)
		return
	}
	if s.Engine == dblogin.MySQL {
		s.Root("GRANT CREATE USER, PROCESS, CONNECTION_ADMIN ON *.* TO broker")
		s.Root("GRANT SELECT ON mysql.* TO broker")
	} else {
		s.Root("GRANT CREATE USER, PROCESS, CONNECTION ADMIN ON *.* TO broker")
		s.Root("GRANT SELECT, UPDATE ON mysql.* TO broker")
	}
	s.Root("GRANT `Shop \"app``s` TO broker WITH ADMIN OPTION")
}

func (s *SQLServer) Start() {
	log, err := os.OpenFile(s.File("log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	s.w.Must(err)
	s.w.T.Cleanup(func() { log.Close() })
	s.Process, err = s.w.Start(s.Engine, nil, log, s.argv...)
	s.w.Must(err)
	s.w.T.Cleanup(s.StopServer)
	s.w.Eventually(s.Engine+" is up", func() error {
		if s.Exited() {
			s.w.T.Fatalf("%s ended: %s", s.Engine, s.Logs())
		}
		_, end, err := s.Open("root", "", "")
		end()
		return err
	})
}

func (s *SQLServer) StopServer() {
	if s.Engine == dblogin.PostgreSQL {
		s.Signal(syscall.SIGINT) // its fast shutdown
		<-s.Done()
	}
	s.Kill()
}

func (s *SQLServer) Logs() string {
	log, _ := os.ReadFile(s.File("log"))
	statements, _ := os.ReadFile(s.File("statements"))
	return string(log) + string(statements)
}

func (s *SQLServer) Open(user, password, database string) (_ SQLSession, end func(), _ error) {
	ctx := s.w.Ctx
	if s.Engine != dblogin.PostgreSQL {
		c := mysql.NewConfig()
		c.Net, c.Addr, c.User, c.Passwd, c.DBName = "tcp", s.address, user, password, database
		c.TLSConfig, c.Logger = "skip-verify", &mysql.NopLogger{}
		connector, err := mysql.NewConnector(c)
		s.w.Must(err)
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
	s.w.Must(err)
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

// Session opens a connection that lasts to the end of the test.
func (s *SQLServer) Session(user, password, database string) SQLSession {
	s.w.T.Helper()
	query, end, err := s.Open(user, password, database)
	s.w.T.Cleanup(end)
	if err != nil {
		s.w.T.Fatalf("connecting as %s: %v", user, err)
	}
	return query
}

func (s *SQLServer) Ask(session SQLSession, query string) string {
	s.w.T.Helper()
	value, err := session(query)
	if err != nil {
		s.w.T.Fatalf("%s: %v", query, err)
	}
	return value
}

func (s *SQLServer) Root(query string) string {
	s.w.T.Helper()
	session, end, err := s.Open("root", "", "")
	s.w.Must(err)
	defer end()
	return s.Ask(session, query)
}

// Has reports whether a user exists whose name is like the pattern.
func (s *SQLServer) Has(user string) bool {
	table := "pg_roles WHERE rolname"
	if s.Engine == dblogin.MariaDB {
		table = "mysql.global_priv WHERE User"
	}
	if s.Engine == dblogin.MySQL {
		table = "mysql.user WHERE User"
	}
	return s.Root("SELECT count(*) FROM "+table+" LIKE '"+user+"'") != "0"
}

// Add returns the arguments of database add. Later flags win.
func (s *SQLServer) Add(name string, flags ...string) []string {
	return append(s.AddWithoutCA(name, "--ca-file", s.File("ca.pem")), flags...)
}

// AddWithoutCA is like Add, but does not name the server's CA.
func (s *SQLServer) AddWithoutCA(name string, flags ...string) []string {
	return append([]string{
		"database", "add", name, "--engine", s.Engine, "--address", s.address, "--database", "shop", "--user", "broker",
		"--group", oddGroup, "--password-file", s.File("password"),
	}, flags...)
}
