//go:build integration

package mesh

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"os/signal"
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

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestAccessTwoUsers runs PostgreSQL as one user and psql as another. The agent tells them apart by the kernel's word.
func TestAccessTwoUsers(t *testing.T) {
	t.Parallel()
	harness.NeedPrograms(t, "setpriv", "psql")
	const dbUser, webUser, stranger = "65534", "64001", "64002" // initdb needs a user with a name
	as := func(uid string, argv ...string) []string {
		return append([]string{"setpriv", "--reuid", uid, "--regid", uid, "--clear-groups", "--pdeathsig", "keep"},
			argv...)
	}
	w := harness.NewAccessWorld(t, 1, "")
	w.Must(os.Chmod(w.Dir, 0o755))
	// Other users may be unable to enter the tools' directory.
	w.Must(exec.Command("cp", "-a", cluster.Tool("servers/usr"), filepath.Join(harness.Bin, "countersign-agent"),
		w.Dir).Run())
	agent, data := filepath.Join(w.Dir, "countersign-agent"), filepath.Join(w.Dir, "pg")
	pg, _ := filepath.Glob(filepath.Join(w.Dir, "usr/lib/postgresql/*/bin"))
	w.Prints("", "install", "-d", "-o", dbUser, data)
	w.Prints("", as(dbUser, pg[0]+"/initdb", "--no-sync", "-A", "trust", "-U", "shop", data)...)
	entry := func(uid, name string) string {
		return w.CreateEntry("-s", "unix:uid:"+uid, "-s", "agent:kind:join_token", "--id", w.IDOf(name))
	}
	entry(dbUser, "db")
	webEntry := entry(webUser, "web")

	program, in, out, ready := harness.FreeAddress(t), harness.FreeAddress(t), harness.FreeAddress(t),
		harness.FreeAddress(t)
	_, port, _ := net.SplitHostPort(program)
	env, toDB := []string{"SPIFFE_ENDPOINT_SOCKET=" + w.Node.Endpoint()}, "="+in+","+w.IDOf("db")
	db := w.Launch("db", env, as(dbUser, agent, "exec", "--inbound", in+"="+program, "--",
		pg[0]+"/postgres", "-D", data, "-h", "127.0.0.1", "-p", port, "-k", "", "-c", "jit=off")...)
	w.AwaitReady(w.Launch("web", append(env, "COUNTERSIGN_ALLOW_USERS="+dbUser),
		as(webUser, agent, "proxy", "--outbound", out+toDB, "--health", ready)...), ready)
	query := func(uid, address, sql string) func() error {
		return func() error {
			_, err := w.Output(as(uid, "psql", "postgresql://shop@"+address+"/postgres", "-c", sql)...)
			return err
		}
	}
	w.Eventually("PostgreSQL is up", query(dbUser, program, "select"))
	if query(webUser, out, "select")() == nil {
		t.Fatal("a query got through without a rule")
	}
	w.Rule("web", "db", "--allow", "--port", port)
	w.Eventually("PostgreSQL does not extend its trust in 127.0.0.1 to the proxy", func() error {
		said, _ := w.Output(as(webUser, "psql", "postgresql://shop@"+out+"/postgres", "-c", "select")...)
		if !strings.Contains(said, `no pg_hba.conf entry for host "127.0.0.6"`) {
			return fmt.Errorf("psql says %q", said)
		}
		return nil
	})
	w.Prints("", as(dbUser, "sh", "-c", "echo host all shop 127.0.0.6/32 trust >>"+data+"/pg_hba.conf")...)
	w.Must(query(dbUser, program, "select pg_reload_conf()")())
	w.Eventually("a query gets through", query(webUser, out, "select repeat('x', 1000) from generate_series(1, 5000)"))
	if err := query(dbUser, out, "select")(); err != nil {
		t.Errorf("the user that COUNTERSIGN_ALLOW_USERS names was refused: %v", err)
	}
	if query(stranger, out, "select")() == nil {
		t.Error("another user borrowed the identity")
	}
	own, ownReady := harness.FreeAddress(t), harness.FreeAddress(t)
	w.AwaitReady(w.Launch("web-alone", append(env, "COUNTERSIGN_ALLOW_USERS="),
		as(webUser, agent, "proxy", "--outbound", own+toDB, "--health", ownReady)...), ownReady)
	w.Must(query(webUser, own, "select")())
	if query(dbUser, own, "select")() == nil {
		t.Error("another user borrowed the identity from a proxy whose COUNTERSIGN_ALLOW_USERS is empty")
	}
	underExec := []string{"--outbound", "127.0.0.1:0" + toDB, "--same-user", "--", "sh", "-c",
		`psql -h $COUNTERSIGN_OUTBOUND_1_HOST -p $COUNTERSIGN_OUTBOUND_1_PORT -c 'select 6 * 7' postgres shop`}
	w.Prints("42", slices.Concat(as(webUser, agent, "exec"), underExec)...)
	if said, _ := w.Output(slices.Concat(as(stranger, agent, "exec", "--wait", "1s"),
		underExec)...); !strings.Contains(said, "was not started") {
		t.Errorf("a user without an identity: %s", said)
	}

	cutBy := func(seconds int, change func()) {
		w.Eventually("a query gets through", query(webUser, out, "select"))
		sql, ended := fmt.Sprintf("select pg_sleep(%d)", seconds), make(chan error, 1)
		go func() { ended <- query(webUser, out, sql)() }()
		w.Eventually("the long query runs",
			query(dbUser, program, "select 1 / count(*) from pg_stat_activity where query = '"+sql+"'"))
		if change(); <-ended == nil {
			t.Errorf("%s was not cut", sql)
		}
	}
	var deny string
	cutBy(60, func() { deny = w.Rule("*", "db", "--deny") })
	w.MustAdmin("intention", "delete", deny)
	cutBy(61, func() { w.MustAdmin("entry", "delete", webEntry) })
	db.Signal(syscall.SIGINT) // PostgreSQL's fast shutdown
	if <-db.Done(); db.Code() != 0 {
		t.Errorf("exit code %d", db.Code())
	}
}

// TestAccessNATS: the server speaks first, and only to a caller that is allowed.
func TestAccessNATS(t *testing.T) {
	t.Parallel()
	w := harness.NewAccessWorld(t, 1, "")
	program := harness.FreeAddress(t)
	host, port, _ := net.SplitHostPort(program)
	w.Launch("nats", nil, cluster.Tool("servers/usr/sbin/nats-server"), "-a", host, "-p", port)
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
	w.Eventually("NATS is up", func() error { _, err := publish(program); return err })
	web, _ := w.Link("web", "nats", program)
	if heard, _ := publish(web.Address); heard != "" {
		t.Errorf("without a rule: %s", heard)
	}
	w.Rule("web", "nats", "--allow")
	w.Eventually("a message comes back", func() error { _, err := publish(web.Address); return err })
}

// TestAccessHTTP applies an HTTP rule to nghttp and curl, behind an outbound proxy and with an SVID of their own.
func TestAccessHTTP(t *testing.T) {
	t.Parallel()
	harness.NeedPrograms(t, "nghttp", "curl")
	w := harness.NewAccessWorld(t, 1, "")
	program := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintln(w, "served by", r.Proto, r.Header["X-Forwarded-Client-Cert"])
	}))
	program.Config.Protocols = new(http.Protocols)
	program.Config.Protocols.SetHTTP1(true)
	program.Config.Protocols.SetUnencryptedHTTP2(true)
	program.Start()
	defer program.Close()
	allow := w.Rule("web", "api", "--allow", "--http", "GET /orders/*")
	web, api := w.Link("web", "api", program.Listener.Addr().String()+",xfcc,protocol=http2")
	socket := filepath.Join(w.Dir, "api.sock")
	s := w.ExecAs("web", `echo $COUNTERSIGN_OUTBOUND_1; read n`,
		"--outbound", "unix:"+socket+"="+api.Address+","+w.IDOf("api")).Piped()
	s.Says(socket)
	<-w.Launch("fetch", w.EnvOf("web"), filepath.Join(harness.Bin, "countersign-agent"), "fetch", "x509",
		"--write", w.Dir).Done()
	for client, protocol := range map[string]string{
		"nghttp -v http://" + web.Address:                                   "HTTP/2.0",
		"nghttp -v -y --cert svid.pem --key key.pem https://" + api.Address: "HTTP/2.0",
		"curl -si http://" + web.Address:                                    "HTTP/1.1",
		"curl -si --http2-prior-knowledge http://" + web.Address:            "HTTP/2.0",
		"curl -si --unix-socket " + socket + " http://api":                  "HTTP/1.1",
		"curl -sik --cert svid.pem --key key.pem https://" + api.Address:    "HTTP/2.0",
	} {
		out, err := w.Output(strings.Fields(client + "/orders/7 -H x-forwarded-client-cert:forged")...)
		_, seen, _ := strings.Cut(out, "served by "+protocol)
		if err != nil || !strings.Contains(seen, w.IDOf("web")) || strings.Contains(seen, "forged") {
			t.Errorf("%s: %v: %s", client, err, out)
		}
		w.Prints(" 403", strings.Fields(client+"/admin")...)
	}
	fmt.Fprintln(s.In)
	s.Exits(0)
	api.Stop()
	w.OnRecord("ok", allow, "GET", "/orders/*")
	w.OnRecord("refused", w.IDOf("web"), "/admin")
}

// TestAccessGRPC allows single methods, and cuts a stream whose rule is deleted.
func TestAccessGRPC(t *testing.T) {
	t.Parallel()
	w := harness.NewAccessWorld(t, 1, "")
	l, err := net.Listen("tcp", "127.0.0.1:0")
	w.Must(err)
	program := grpc.NewServer()
	healthv1.RegisterHealthServer(program, health.NewServer())
	go program.Serve(l)
	defer program.Stop()
	w.Rule("web", "api", "--allow", "--http", "POST "+healthv1.Health_Check_FullMethodName)
	watch := w.Rule("web", "api", "--allow", "--http", "POST "+healthv1.Health_Watch_FullMethodName)
	web, _ := w.Link("web", "api", l.Addr().String())
	conn, err := grpc.NewClient(web.Address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	w.Must(err)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(w.Ctx, time.Minute)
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
	w.Must(err)
	_, err = stream.Recv()
	w.Must(err)
	w.MustAdmin("intention", "delete", watch)
	if _, err := stream.Recv(); err == nil || status.Code(err) == codes.DeadlineExceeded {
		t.Errorf("the stream outlived its rule: %v", err)
	}
}

// onTerminal starts the script on a new terminal.
func onTerminal(s *harness.ExecScript) {
	// A background job ignores SIGINT. The script would inherit that, and could not trap it, unless we catch it here.
	interrupts := make(chan os.Signal, 1)
	signal.Notify(interrupts, os.Interrupt)
	defer signal.Stop(interrupts)
	fd, err := unix.Open("/dev/ptmx", unix.O_RDWR|unix.O_NOCTTY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	s.W.Must(err)
	master := os.NewFile(uintptr(fd), "terminal")
	s.W.T.Cleanup(func() { master.Close() })
	s.W.Must(master.SetDeadline(time.Now().Add(time.Minute)))
	s.W.Must(unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0))
	n, err := unix.IoctlGetUint32(fd, unix.TIOCGPTN)
	s.W.Must(err)
	tty, err := os.OpenFile(fmt.Sprint("/dev/pts/", n), os.O_RDWR|unix.O_NOCTTY, 0)
	s.W.Must(err)
	defer tty.Close()
	s.Stdin, s.Stdout, s.Stderr, s.SysProcAttr.Setctty = tty, tty, tty, true
	s.In, s.Out = master, bufio.NewReader(master)
	s.W.Must(s.Start())
}

// TestAccessExec runs exec on a terminal, and as the first process of a PID namespace.
func TestAccessExec(t *testing.T) {
	t.Parallel()
	harness.NeedRoot(t)
	w := harness.NewAccessWorld(t, 1, "")
	for _, namespaces := range []uintptr{0, unix.CLONE_NEWPID} {
		s := w.ExecAs("web", `stty -echo; trap 'echo interrupted' INT; trap 'exit 7' TERM
			echo up; read word; echo "$word"; while :; do sleep 0.05; done`)
		s.SysProcAttr.Cloneflags = namespaces
		onTerminal(s)
		s.Says("up")
		fmt.Fprintln(s.In, "typed")
		s.Says("typed")
		fmt.Fprint(s.In, "\x03")
		s.Says("interrupted") // only once
		w.Must(s.Process.Signal(syscall.SIGTERM))
		s.Exits(7)
	}
	// An orphan that nobody collects can be signalled for ever.
	s := w.ExecAs("web", `orphan=$(sleep 0.05 & echo $!); while kill -0 $orphan 2>&-; do sleep 0.05; done; exit $PPID`)
	s.SysProcAttr.Cloneflags = unix.CLONE_NEWPID
	s.Piped().Exits(1)
}
