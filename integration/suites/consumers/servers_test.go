//go:build integration

package consumers

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// serverRecipe is a section of docs/consumers/servers.md.
type serverRecipe struct {
	heading, program string
	files, ports     []string // where its blocks of "conf" go below /etc/db, and its ports, the clients' first
	// What each of its blocks of "sh" is for: "before" the server, the "server", "after" it, or the "client".
	steps   []string
	prepare func(*recipeServer) // does what installing the program would
	// speak is the client where the page has none.
	speak      func(address string, conf *tls.Config) error
	answer     string   // that the page's client prints
	wrong      []string // how it refuses another identity
	wrongHost  string   // how the page's client refuses a server with other names, if it does
	bySPIFFEID bool
	slow       bool // its reload may outlast any fixed wait in a rotation; it must run alone
	// ping gets any answer over TLS, where there is no speak.
	ping      func(address string, conf *tls.Config) error
	resumes   bool // it resumes sessions, but verifies the client's certificate again
	onlyTLS13 bool // in TLS 1.2 it would resume by session ID, which Go's client never tries
}

// recipeServer is a recipe that runs.
type recipeServer struct {
	serverRecipe
	w          *consumerWorld
	r          *consumerRecipes
	env        []string
	as         string // before the server's command, and before those that set it up
	supervised bool
	keeper     *cluster.Process // countersign-agent files
	script     map[string]string
}

var serverRecipes = []serverRecipe{
	{
		heading: "PostgreSQL", program: "psql", files: []string{"postgresql.conf", "pg_hba.conf"},
		ports: []string{"5432"}, steps: []string{"server", "after", "client"}, prepare: preparePostgres,
		answer: "shop_web", wrong: []string{"certificate authentication failed"}, wrongHost: "does not match host name",
		ping: pingPostgres,
	},
	{
		heading: "MariaDB", program: "mariadb", files: []string{"my.cnf", "openssl.cnf"},
		ports: []string{"3306"}, steps: []string{"server", "after", "client"}, prepare: prepareMaria,
		answer: "shop_web@%", wrong: []string{"Access denied"}, wrongHost: "ERROR 2026",
		ping: pingMaria, onlyTLS13: true,
	},
	{
		heading: "Redis", program: "redis-server", files: []string{"redis.conf", "openssl.cnf"},
		ports: []string{"6379"}, steps: []string{"before", "server", "client"},
		answer: "shop_web", wrong: []string{"NOAUTH"}, ping: pingRedis,
	},
	{
		heading: "NATS", program: "nats-server", files: []string{"nats.conf"},
		ports: []string{"4222"}, steps: []string{"server"},
		speak: speakNATS, wrong: []string{"Authorization Violation"}, bySPIFFEID: true, resumes: true,
	},
	{
		heading: "RabbitMQ", program: "rabbitmq-server",
		files: []string{"rabbitmq.conf", "advanced.config", "enabled_plugins", "definitions.json"},
		ports: []string{"5671"}, steps: []string{"server"}, prepare: prepareRabbit,
		speak: speakAMQP, wrong: []string{"ACCESS_REFUSED"}, bySPIFFEID: true,
	},
	{
		heading: "etcd", program: "etcd", ports: []string{"2379", "2380"}, steps: []string{"server", "after", "client"},
		prepare: func(s *recipeServer) { s.supervised = true },
		wrong:   []string{"permission denied", "user name is empty"}, wrongHost: "x509: certificate is",
		ping: pingEtcd, resumes: true,
	},
}

func TestConsumerServers(t *testing.T) {
	harness.Slow(t, "servers", "brokers")
	harness.TypesManual(t)
	testServerRecipes(t, "20s", serverRecipes...)
}

// TestConsumerKafka has longer SVIDs, because each reload starts a JVM.
func TestConsumerKafka(t *testing.T) {
	harness.Slow(t, "servers", "brokers")
	harness.TypesManual(t)
	testServerRecipes(t, "90s", serverRecipe{
		heading: "Kafka", program: "kafka-configs.sh", files: []string{"server.properties"},
		ports: []string{"9093", "9092", "9094"}, steps: []string{"before", "server", "after"},
		slow: true, speak: speakKafka, wrong: []string{"error code 29"}, // TOPIC_AUTHORIZATION_FAILED
		onlyTLS13: true,
	})
}

// mismatchedKey matches the errors for a key that is not that of its certificate, if the server has read the two, or a
// client with OpenSSL, or one in Go.
var mismatchedKey = regexp.MustCompile(`invalid signature by the server certificate|key values mismatch|` +
	`private key does not match public key`)

// retryMismatchedKey repeats a login once if a renewal fell between the reads of a certificate and its key, as the page
// tells clients to.
func retryMismatchedKey(login func() error) func() error {
	return func() error {
		err := login()
		if err != nil && mismatchedKey.MatchString(err.Error()) {
			return login()
		}
		return err
	}
}

// serverClient is one identity, in files for the page's clients and in memory for the test's.
type serverClient struct {
	dir  string
	conf *tls.Config
}

// testServerRecipes takes the servers through one rotation. Then each must refuse another identity, one without a
// common name, and a partner's with the right common name. Last, it shows the page's warning about a partner's roots.
func testServerRecipes(t *testing.T, ttl string, recipes ...serverRecipe) {
	tools := cluster.Tool("brokers")
	unpacked := cluster.Tool("servers")
	t.Setenv("PATH", strings.Join([]string{
		harness.Bin, unpacked + "/usr/sbin", tools + "/usr/bin", os.Getenv("PATH"), tools + "/bin",
	}, ":"))
	for _, p := range recipes {
		harness.NeedPrograms(t, p.program)
	}
	w := newFederatedWorld(t, func(c *cluster.Cluster) {
		c.ServerYAML = strings.Replace(c.ServerYAML, "x509_ttl: 20s", "x509_ttl: "+ttl, 1)
	})
	for line := range strings.Lines(w.recipes("servers.md").block("The entries", "sh")) {
		w.MustAdmin("entry", "update", w.typesEntry(line), "--federates-with", partnerDomain)
	}
	client := func(of *consumerWorld, name string, flags ...string) serverClient {
		r := of.recipes("servers.md", "/run/web", "/etc/web")
		files := r.block("The files", "yaml")
		if of != w {
			files = strings.Replace(files, "[bundle]", "[federated]", 1)
		}
		if of != w || name != "web" {
			of.entryFor(name, flags...)
		}
		of.launch("files", of.EnvOf(name), "countersign-agent", "files", "-c", r.write("/etc/web/files.yaml", files))
		return serverClient{r.here("/run/web"), of.peer(name, flags...).clientTLS(w.IDOf("db"))}
	}
	web := client(w, "web", "--common-name", "shop_web")
	// Its names begin with the right ones, so that a check of a prefix lets it in.
	wrong := client(w, "web2", "--common-name", "shop_web2")
	nameless := client(w, "nameless")
	partner := client(w.partner, "web", "--common-name", "shop_web")

	var servers []*recipeServer
	for _, p := range recipes {
		servers = append(servers, startRecipeServer(w, p))
	}
	loads := consumerLoads{}
	for _, s := range servers {
		s.setUp()
		loads[s.heading] = retryMismatchedKey(s.login(web))
	}
	if s := servers[0]; s.slow {
		w.underLoad(loads, func() error { return s.rotateInSteps(web) })
	} else {
		w.rotateUnder(loads)
	}

	for _, s := range servers {
		if !s.resumes {
			w.resumesNoSession(s.heading, web.conf, s.pings)
		}
		if s.onlyTLS13 {
			conf := web.conf.Clone()
			conf.MaxVersion = tls.VersionTLS12
			if s.pings(conf)() == nil {
				t.Errorf("%s accepts TLS 1.2", s.heading)
			}
		}
	}

	// A client may see only that its connection was closed, so the right one must get in afterwards.
	unknownRoot := append([]string{
		"unknown ca", "tls: ", "closed", "Connection reset", "Broken pipe", "ERROR 2006", "ERROR 2013", "ERROR 2026",
	}, connectionClosed...)
	t.Run("refusals", func(t *testing.T) {
		for _, s := range servers {
			t.Run(s.heading, func(t *testing.T) {
				t.Parallel()
				refuses := func(what string, once func() error, reasons ...string) {
					got := fmt.Sprint(once())
					if !slices.ContainsFunc(reasons, func(r string) bool { return strings.Contains(got, r) }) {
						t.Errorf("%s: got %s, want a refusal with one of %q", what, got, reasons)
					}
				}
				refuses("another identity", s.login(wrong), s.wrong...)
				refuses("no common name", s.login(nameless), s.wrong...)
				refuses("a partner", s.login(partner), unknownRoot...)
				if s.wrongHost != "" {
					refuses("a server without the name", s.login(web, "127.0.0.1", "localhost"), s.wrongHost)
				}
				if s.heading == "Redis" {
					refuses("AUTH", s.login(wrong, "ACL WHOAMI", "AUTH shop_web x"), "WRONGPASS")
					if err := s.login(web, "127.0.0.1", "localhost")(); err != nil {
						t.Errorf("the page says that redis-cli checks no name: %v", err)
					}
				}
				if err := s.login(web)(); err != nil {
					t.Error(err)
				}
			})
		}
	})

	for _, s := range servers {
		s.keeper.Kill() // also because a reload would end the sessions
	}
	refuseEndedSVID(w, servers, web.conf)
	for _, s := range servers {
		s.keep(strings.ReplaceAll(s.r.block(s.heading, "yaml"), "[bundle]", "[bundle, federated]"))
	}
	for _, s := range servers {
		w.Eventually(s.heading+" with a partner's roots", func() error {
			err := s.login(partner)()
			if !s.bySPIFFEID {
				return err
			}
			if !strings.Contains(fmt.Sprint(err), s.wrong[0]) {
				return fmt.Errorf("got %v, want %q", err, s.wrong[0])
			}
			return nil
		})
	}
}

// pings returns a load: any request on a new connection, by the test's own client.
func (s *recipeServer) pings(conf *tls.Config) func() error {
	ping := s.ping
	if ping == nil {
		ping = s.speak
	}
	return func() error { return ping(s.r.address(s.ports[0]), conf) }
}

// refuseEndedSVID has a client offer its sessions, to each server that resumes them, after its SVID has expired.
func refuseEndedSVID(w *consumerWorld, servers []*recipeServer, base *tls.Config) {
	svid, err := base.GetClientCertificate(&tls.CertificateRequestInfo{})
	w.Must(err)
	leaf, err := x509.ParseCertificate(svid.Certificate[0])
	w.Must(err)
	begun, again := time.Now(), consumerLoads{}
	for _, s := range servers {
		if !s.resumes {
			continue
		}
		for _, version := range tlsVersions {
			// The server's certificate expires too. This client must not notice, or it would be the one that refuses.
			once := s.pings(&tls.Config{
				Certificates: []tls.Certificate{*svid}, InsecureSkipVerify: true, MaxVersion: version,
				ClientSessionCache: tls.NewLRUClientSessionCache(1), Time: func() time.Time { return begun },
			})
			w.Must(once())
			again[s.heading+" up to "+tls.VersionName(version)] = once
		}
	}
	for name, once := range again {
		harness.Pause(w.Ctx, time.Until(leaf.NotAfter.Add(time.Second)))
		if once() == nil {
			w.T.Errorf("%s serves a client whose SVID has expired", name)
		}
	}
}

func startRecipeServer(w *consumerWorld, p serverRecipe) *recipeServer {
	r := w.recipes("servers.md", append(p.ports, "/etc/db", "/run/db", "/run/db-roots", "/var/lib/db")...)
	s := &recipeServer{serverRecipe: p, w: w, r: r, script: map[string]string{}}
	s.env = append(w.EnvOf("db"), "HOME="+r.here("/var/lib/db"))
	for i, name := range p.files {
		w.Must(os.Chmod(r.write("/etc/db/"+name, r.blocks(p.heading, "conf")[i]), 0o644))
	}
	if p.prepare != nil {
		p.prepare(s)
	}
	for i, step := range p.steps {
		s.script[step] = strings.TrimSpace(r.blocks(p.heading, "sh")[i])
	}
	r.write("/etc/db/files.yaml", r.block(p.heading, "yaml"))
	once, _, _ := strings.Cut(r.block("The files", "sh"), "\n")
	if s.supervised { // its first reload must not stop a server that is still making its data
		s.keep(r.block(p.heading, "yaml"))
		once = r.here("test -e /run/db/joined.pem; test -e /run/db-roots/bundle.pem")
	}
	w.Eventually("the files of "+p.heading, func() error { _, err := s.shell(once); return err })
	s.run(s.script["before"])
	command := "exec " + s.as + s.script["server"]
	if s.supervised {
		command = `trap 'kill $!; wait; exit' TERM; while :; do ` + command + ` & wait $! || sleep 0.1; done`
	}
	server := w.launch(p.heading, s.env, "sh", "-c", command)
	if p.heading == "PostgreSQL" {
		w.T.Cleanup(func() { server.Signal(syscall.SIGINT); <-server.Done() }) // its fast shutdown
	}
	if !s.supervised {
		s.keep(r.block(p.heading, "yaml"))
	}
	return s
}

// rotateInSteps runs the page's steps, each once the server's handshake shows that it has loaded the one before.
func (s *recipeServer) rotateInSteps(c serverClient) error {
	var roots int
	var issuer string
	conf := c.conf.Clone()
	conf.GetClientCertificate = func(request *tls.CertificateRequestInfo) (*tls.Certificate, error) {
		roots = len(request.AcceptableCAs)
		return c.conf.GetClientCertificate(request)
	}
	conf.VerifyConnection = func(state tls.ConnectionState) error {
		chain := state.PeerCertificates
		issuer = string(chain[len(chain)-1].AuthorityKeyId)
		return nil
	}
	look := func() error { return s.speak(s.r.address(s.ports[0]), conf) }
	if err := look(); err != nil {
		return err
	}
	old := issuer
	ready := []func() bool{
		func() bool { return true }, func() bool { return roots == 2 }, func() bool { return issuer != old },
	}
	for i, line := range slices.Collect(strings.Lines(s.r.block("Replacing the root", "sh"))) {
		for inRow := 0; ; {
			err := look()
			if inRow++; err != nil || !ready[i]() {
				inRow = 0
			}
			if inRow >= 15 { // Kafka's network threads load the files one by one, and take connections in turn
				if _, err = s.w.types(line); err == nil {
					break // it is refused while an agent lags
				}
			}
			if !harness.Pause(s.w.Ctx, 300*time.Millisecond) {
				return fmt.Errorf("%s: the server has %d roots: %v", line, roots, err)
			}
		}
	}
	return nil
}

// keep starts the command that renews the files.
func (s *recipeServer) keep(files string) {
	s.r.write("/etc/db/files.yaml", files)
	_, command, _ := strings.Cut(s.r.block("The files", "sh"), "\n")
	s.keeper = s.w.launch(s.heading+"-files", s.env, "sh", "-c", "exec "+command)
}

// setUp makes the users. It repeats the commands, because the server may still be starting.
func (s *recipeServer) setUp() {
	if script := s.script["after"]; script != "" {
		s.w.Eventually("the users of "+s.heading, func() error { _, err := s.shell(s.as + script); return err })
	}
}

func (s *recipeServer) shell(script string) (string, error) {
	return subjectShell(s.w, script, slices.Clone(s.env)...)
}

func (s *recipeServer) run(script string) {
	s.w.T.Helper()
	_, err := s.shell(script)
	s.w.Must(err)
}

// login returns a load: one request on a new connection. Each pair of edits replaces a text in the page's command.
func (s *recipeServer) login(c serverClient, edits ...string) func() error {
	if s.speak != nil {
		return func() error { return s.speak(s.r.address(s.ports[0]), c.conf) }
	}
	command := strings.NewReplacer(append(edits, "/run/web", c.dir)...).Replace(s.script["client"])
	return func() error {
		out, err := s.shell(command)
		if err == nil && !strings.Contains(out, s.answer) {
			err = fmt.Errorf("no %q in %q", s.answer, out)
		}
		return err
	}
}

// preparePostgres copies the program, which refuses to run as root, to where another user can reach it.
func preparePostgres(s *recipeServer) {
	usr := cluster.Tool("servers/usr")
	home := s.r.here("/var/lib/db")
	s.r.places["owner: postgres"] = "owner: nobody"
	s.as = "setpriv --reuid nobody --regid 65534 --clear-groups --pdeathsig keep "
	s.run(fmt.Sprintf(`cd %s; mkdir lib share; cp -a %[2]s/lib/postgresql lib; cp -a %[2]s/share/postgresql share
		chown nobody .; %s lib/postgresql/*/bin/initdb --no-sync --locale C data`, home, usr, s.as))
	programs, _ := filepath.Glob(home + "/lib/postgresql/*/bin")
	s.as += "env PATH=" + programs[0] + ":/usr/bin:/bin "
}

func prepareMaria(s *recipeServer) {
	usr := cluster.Tool("servers/usr")
	flags := fmt.Sprintf(" --user=root --basedir=%s --lc-messages-dir=%[1]s/share/mysql --skip-innodb"+
		" --default-storage-engine=Aria --skip-name-resolve --tmpdir=%s", usr, s.r.here("/var/lib/db"))
	s.r.write("/etc/db/my.cnf", s.r.block(s.heading, "conf")+"[mariadbd]"+strings.ReplaceAll(flags, " --", "\n")+"\n")
	root := s.r.write("/etc/db/root.sql", `INSERT INTO global_priv VALUES ('localhost', 'root', `+
		`'{"access":18446744073709551615,"plugin":"unix_socket"}');`+"\n")
	s.run(fmt.Sprintf(`mkdir %s; { echo 'CREATE DATABASE mysql;'; echo 'USE mysql;'
		cat %s/share/mysql/mysql_system_tables.sql %s; } | mariadbd --no-defaults --datadir=%[1]s --bootstrap %[4]s`,
		s.r.here("/var/lib/db/data"), usr, root, flags))
}

// prepareRabbit keeps Erlang on loopback, and starts its port mapper, which would otherwise outlive the test.
func prepareRabbit(s *recipeServer) {
	port := func() string { _, port, _ := strings.Cut(harness.FreeAddress(s.w.T), ":"); return port }
	s.env = append(s.env, "ERL_EPMD_ADDRESS=127.0.0.1", "ERL_EPMD_PORT="+port(), "RABBITMQ_DIST_PORT="+port(),
		"RABBITMQ_NODENAME=rabbit@localhost", "RABBITMQ_LOGS=-", "RABBITMQ_LOG_BASE="+s.r.here("/var/lib/db"),
		"RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=+sbwt none +sbwtdcpu none +sbwtdio none "+
			"-kernel inet_dist_use_interface {127,0,0,1}")
	s.w.launch("epmd", s.env, "epmd")
	s.w.Eventually("epmd is up", func() error { _, err := s.shell("epmd -names"); return err })
}
