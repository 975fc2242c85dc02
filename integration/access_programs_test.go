//go:build integration

package integration

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

// unpackedServers is where make integration puts PostgreSQL and NATS.
const unpackedServers = "kube/bin/servers"

func needServers(t *testing.T) {
	t.Helper()
	if _, err := os.Stat(unpackedServers); err != nil {
		t.Skipf("%v: make integration unpacks it", err)
	}
}

// output runs a program that knows the agent's socket.
func (w *accessWorld) output(argv ...string) (string, error) {
	cmd := exec.CommandContext(w.ctx, argv[0], argv[1:]...)
	cmd.Dir, cmd.Env = w.Dir, []string{"PATH=" + os.Getenv("PATH"), "SPIFFE_ENDPOINT_SOCKET=" + w.node.Endpoint()}
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%v: %w: %s", argv, err, out)
	}
	return string(out), err
}

// prints runs a program that must succeed and print a text.
func (w *accessWorld) prints(text string, argv ...string) {
	w.t.Helper()
	if out, err := w.output(argv...); err != nil || !strings.Contains(out, text) {
		w.t.Fatalf("%v: want %q in %q (%v)", argv, text, out, err)
	}
}

// TestAccessTwoUsers runs PostgreSQL as one user and psql as another. The agent tells them apart by the kernel's word.
func TestAccessTwoUsers(t *testing.T) {
	t.Parallel()
	needTools(t, "setpriv", "psql")
	needServers(t)
	const dbUser, webUser, stranger = "65534", "64001", "64002" // initdb needs a user with a name
	as := func(uid string, argv ...string) []string {
		return append([]string{"setpriv", "--reuid", uid, "--regid", uid, "--clear-groups", "--pdeathsig", "keep"},
			argv...)
	}
	w := newAccessWorld(t, 1, "")
	w.must(os.Chmod(w.Dir, 0o755))
	// Other users may be unable to enter the checkout.
	w.must(exec.Command("cp", "-a", unpackedServers+"/usr", filepath.Join(bin, "countersign-agent"), w.Dir).Run())
	agent, data := filepath.Join(w.Dir, "countersign-agent"), filepath.Join(w.Dir, "pg")
	pg, _ := filepath.Glob(filepath.Join(w.Dir, "usr/lib/postgresql/*/bin"))
	w.prints("", "install", "-d", "-o", dbUser, data)
	w.prints("", as(dbUser, pg[0]+"/initdb", "--no-sync", "-A", "trust", "-U", "shop", data)...)
	entry := func(uid, name string) string {
		return w.createEntry("-s", "unix:uid:"+uid, "-s", "agent:kind:join_token", "--id", w.idOf(name))
	}
	entry(dbUser, "db")
	webEntry := entry(webUser, "web")

	program, in, out, ready := freeAddress(t), freeAddress(t), freeAddress(t), freeAddress(t)
	_, port, _ := net.SplitHostPort(program)
	env, toDB := []string{"SPIFFE_ENDPOINT_SOCKET=" + w.node.Endpoint()}, "="+in+","+w.idOf("db")
	db := w.launch("db", env, as(dbUser, agent, "exec", "--inbound", in+"="+program, "--",
		pg[0]+"/postgres", "-D", data, "-h", "127.0.0.1", "-p", port, "-k", "", "-c", "jit=off")...)
	w.awaitReady(w.launch("web", env,
		as(webUser, agent, "proxy", "--same-user", "--outbound", out+toDB, "--health", ready)...), ready)
	query := func(uid, address, sql string) func() error {
		return func() error {
			_, err := w.output(as(uid, "psql", "postgresql://shop@"+address+"/postgres", "-c", sql)...)
			return err
		}
	}
	w.eventually("PostgreSQL is up", query(dbUser, program, "select"))
	if query(webUser, out, "select")() == nil {
		t.Fatal("a query got through without a rule")
	}
	w.rule("web", "db", "--allow", "--port", port)
	w.eventually("a query gets through", query(webUser, out, "select repeat('x', 1000) from generate_series(1, 5000)"))
	if query(stranger, out, "select")() == nil {
		t.Error("another user borrowed the identity")
	}
	underExec := []string{"--outbound", "127.0.0.1:0" + toDB, "--", "sh", "-c",
		`psql -h $COUNTERSIGN_OUTBOUND_1_HOST -p $COUNTERSIGN_OUTBOUND_1_PORT -c 'select 6 * 7' postgres shop`}
	w.prints("42", slices.Concat(as(webUser, agent, "exec"), underExec)...)
	if said, _ := w.output(slices.Concat(as(stranger, agent, "exec", "--wait", "1s"),
		underExec)...); !strings.Contains(said, "was not started") {
		t.Errorf("a user without an identity: %s", said)
	}

	cutBy := func(seconds int, change func()) {
		w.eventually("a query gets through", query(webUser, out, "select"))
		sql, ended := fmt.Sprintf("select pg_sleep(%d)", seconds), make(chan error, 1)
		go func() { ended <- query(webUser, out, sql)() }()
		w.eventually("the long query runs",
			query(dbUser, program, "select 1 / count(*) from pg_stat_activity where query = '"+sql+"'"))
		if change(); <-ended == nil {
			t.Errorf("%s was not cut", sql)
		}
	}
	var deny string
	cutBy(60, func() { deny = w.rule("*", "db", "--deny") })
	w.admin("intention", "delete", deny)
	cutBy(61, func() { w.admin("entry", "delete", webEntry) })
	db.Signal(syscall.SIGINT) // PostgreSQL's fast shutdown
	if <-db.Done(); db.Code() != 0 {
		t.Errorf("exit code %d", db.Code())
	}
}

// TestAccessNATS: the server speaks first, and only to a caller that is allowed.
func TestAccessNATS(t *testing.T) {
	t.Parallel()
	needServers(t)
	w := newAccessWorld(t, 1, "")
	program := freeAddress(t)
	host, port, _ := net.SplitHostPort(program)
	w.launch("nats", nil, unpackedServers+"/usr/sbin/nats-server", "-a", host, "-p", port)
	publish := func(address string) (heard string, err error) {
		c, err := net.Dial("tcp", address)
		if err != nil {
			return "", err
		}
		defer c.Close()
		_ = c.SetDeadline(time.Now().Add(20 * time.Second))
		for lines := bufio.NewScanner(c); lines.Scan(); {
			if heard += lines.Text(); strings.HasPrefix(lines.Text(), "INFO ") {
				fmt.Fprint(c, "CONNECT {}\r\nSUB orders 1\r\nPUB orders 5\r\nhello\r\n")
			} else if lines.Text() == "hello" {
				return heard, nil
			}
		}
		return heard, fmt.Errorf("no message in %q", heard)
	}
	w.eventually("NATS is up", func() error { _, err := publish(program); return err })
	web, _ := w.link("web", "nats", program)
	if heard, _ := publish(web.address); heard != "" {
		t.Errorf("without a rule: %s", heard)
	}
	w.rule("web", "nats", "--allow")
	w.eventually("a message comes back", func() error { _, err := publish(web.address); return err })
}

// TestAccessHTTP applies an HTTP rule to nghttp and curl, behind an outbound proxy and with an SVID of their own.
func TestAccessHTTP(t *testing.T) {
	t.Parallel()
	needTools(t, "nghttp", "curl")
	w := newAccessWorld(t, 1, "")
	program := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintln(w, "served by", r.Proto, r.Header["X-Forwarded-Client-Cert"])
	}))
	program.Config.Protocols = new(http.Protocols)
	program.Config.Protocols.SetHTTP1(true)
	program.Config.Protocols.SetUnencryptedHTTP2(true)
	program.Start()
	defer program.Close()
	allow := w.rule("web", "api", "--allow", "--http", "GET /orders/*")
	web, api := w.link("web", "api", program.Listener.Addr().String()+",xfcc,protocol=http2")
	socket := filepath.Join(w.Dir, "api.sock")
	s := w.execAs("web", `echo $COUNTERSIGN_OUTBOUND_1; read n`,
		"--outbound", "unix:"+socket+"="+api.address+","+w.idOf("api")).piped()
	s.says(socket)
	<-w.launch("fetch", w.envOf("web"), filepath.Join(bin, "countersign-agent"), "fetch", "x509",
		"--write", w.Dir).Done()
	for client, protocol := range map[string]string{
		"nghttp -v http://" + web.address:                                   "HTTP/2.0",
		"nghttp -v -y --cert svid.pem --key key.pem https://" + api.address: "HTTP/2.0",
		"curl -si http://" + web.address:                                    "HTTP/1.1",
		"curl -si --http2-prior-knowledge http://" + web.address:            "HTTP/2.0",
		"curl -si --unix-socket " + socket + " http://api":                  "HTTP/1.1",
		"curl -sik --cert svid.pem --key key.pem https://" + api.address:    "HTTP/2.0",
	} {
		out, err := w.output(strings.Fields(client + "/orders/7 -H x-forwarded-client-cert:forged")...)
		_, seen, _ := strings.Cut(out, "served by "+protocol)
		if err != nil || !strings.Contains(seen, w.idOf("web")) || strings.Contains(seen, "forged") {
			t.Errorf("%s: %v: %s", client, err, out)
		}
		w.prints(" 403", strings.Fields(client+"/admin")...)
	}
	fmt.Fprintln(s.in)
	s.exits(0)
	api.Stop()
	w.onRecord("ok", allow, "GET", "/orders/*")
	w.onRecord("refused", w.idOf("web"), "/admin")
}

// TestAccessGRPC allows single methods, and cuts a stream whose rule is deleted.
func TestAccessGRPC(t *testing.T) {
	t.Parallel()
	w := newAccessWorld(t, 1, "")
	l, err := net.Listen("tcp", "127.0.0.1:0")
	w.must(err)
	program := grpc.NewServer()
	healthv1.RegisterHealthServer(program, health.NewServer())
	go program.Serve(l)
	defer program.Stop()
	w.rule("web", "api", "--allow", "--http", "POST "+healthv1.Health_Check_FullMethodName)
	watch := w.rule("web", "api", "--allow", "--http", "POST "+healthv1.Health_Watch_FullMethodName)
	web, _ := w.link("web", "api", l.Addr().String())
	conn, err := grpc.NewClient(web.address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	w.must(err)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(w.ctx, time.Minute)
	defer cancel()
	c := healthv1.NewHealthClient(conn)
	for service, want := range map[string]codes.Code{"": codes.OK, "unknown": codes.NotFound} {
		if _, err := c.Check(ctx, &healthv1.HealthCheckRequest{Service: service}); status.Code(err) != want {
			t.Errorf("an allowed method: %v, want %v", err, want)
		}
	}
	if _, err := c.List(ctx, &healthv1.HealthListRequest{}); status.Code(err) != codes.PermissionDenied {
		t.Errorf("a method without a rule: %v", err)
	}
	stream, err := c.Watch(ctx, &healthv1.HealthCheckRequest{})
	w.must(err)
	_, err = stream.Recv()
	w.must(err)
	w.admin("intention", "delete", watch)
	if _, err := stream.Recv(); err == nil || status.Code(err) == codes.DeadlineExceeded {
		t.Errorf("the stream outlived its rule: %v", err)
	}
}

// onTerminal starts the script on a new terminal.
func (s *execScript) onTerminal() {
	fd, err := unix.Open("/dev/ptmx", unix.O_RDWR|unix.O_NOCTTY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	s.w.must(err)
	master := os.NewFile(uintptr(fd), "terminal")
	s.w.t.Cleanup(func() { master.Close() })
	s.w.must(master.SetDeadline(time.Now().Add(time.Minute)))
	s.w.must(unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0))
	n, err := unix.IoctlGetUint32(fd, unix.TIOCGPTN)
	s.w.must(err)
	tty, err := os.OpenFile(fmt.Sprint("/dev/pts/", n), os.O_RDWR|unix.O_NOCTTY, 0)
	s.w.must(err)
	defer tty.Close()
	s.Stdin, s.Stdout, s.Stderr, s.SysProcAttr.Setctty = tty, tty, tty, true
	s.in, s.out = master, bufio.NewReader(master)
	s.w.must(s.Start())
}

// TestAccessExec runs exec on a terminal, and as the first process of a PID namespace.
func TestAccessExec(t *testing.T) {
	t.Parallel()
	needRoot(t)
	w := newAccessWorld(t, 1, "")
	for _, namespaces := range []uintptr{0, unix.CLONE_NEWPID} {
		s := w.execAs("web", `stty -echo; trap 'echo interrupted' INT; trap 'exit 7' TERM
			echo up; read word; echo "$word"; while :; do sleep 0.05; done`)
		s.SysProcAttr.Cloneflags = namespaces
		s.onTerminal()
		s.says("up")
		fmt.Fprintln(s.in, "typed")
		s.says("typed")
		fmt.Fprint(s.in, "\x03")
		s.says("interrupted") // only once
		w.must(s.Process.Signal(syscall.SIGTERM))
		s.exits(7)
	}
	// An orphan that nobody collects can be signalled for ever.
	s := w.execAs("web", `orphan=$(sleep 0.05 & echo $!); while kill -0 $orphan 2>&-; do sleep 0.05; done; exit $PPID`)
	s.SysProcAttr.Cloneflags = unix.CLONE_NEWPID
	s.piped().exits(1)
}
