//go:build integration

package consumers

import (
	"bufio"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/proxy"
)

// envoyEnv is the environment of a service's shell, with Envoy and our commands on its path.
func (w *consumerWorld) envoyEnv(name string) []string {
	tools := cluster.Tool("envoy/bin")
	return append(w.EnvOf(name), "PATH="+tools+":"+harness.Bin+":"+os.Getenv("PATH"))
}

// echoHeaders starts a program that answers with the request's headers.
func (w *consumerWorld) echoHeaders() string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	w.Must(err)
	return w.serveHTTP(l, func(r *http.Request) string { return fmt.Sprint("hello ", r.Header) })
}

// rawRequest sends a request's head as it is on a new connection, and returns the status and the body.
func rawRequest(address string, conf *tls.Config, head string) (int, string, error) {
	c, err := tls.Dial("tcp", address, conf)
	if err != nil {
		return 0, "", err
	}
	defer c.Close()
	_ = c.SetDeadline(time.Now().Add(30 * time.Second))
	_, _ = io.WriteString(c, head+"\r\n") // the read reports a failure
	res, err := http.ReadResponse(bufio.NewReader(c), &http.Request{Method: strings.Fields(head)[0]})
	if err != nil {
		return 0, "", err
	}
	body, err := io.ReadAll(res.Body)
	return res.StatusCode, string(body), err
}

func TestConsumerEnvoyAccess(t *testing.T) {
	t.Parallel()
	harness.TypesManual(t)
	const outboundSocket = "/etc/envoy/web.sock"
	w := newConsumerWorld(t)
	r := w.recipes("envoy.md", "/etc/envoy", "8443", "8444", "8445")
	r.point("8080", w.echoHeaders())
	greeter, err := net.Listen("tcp", "127.0.0.1:0")
	w.Must(err)
	t.Cleanup(func() { greeter.Close() })
	go func() {
		for c, err := greeter.Accept(); err == nil; c, err = greeter.Accept() {
			go func() { _, _ = io.WriteString(c, "hello"); _, _ = io.Copy(io.Discard, c); c.Close() }()
		}
	}()
	r.point("5432", greeter.Addr().String())
	run := func(name, block string) { w.launch("envoy-"+name, w.envoyEnv(name), "sh", "-ec", block) }
	run("web", r.block("Server with intentions", "sh"))
	run("client", r.block("Client with intentions", "sh"))
	for _, block := range r.blocks("Without calls to the agent", "sh") {
		run("web", block)
	}
	client, wrong, web := w.peer("client"), w.peer("wrong"), w.IDOf("web")
	get := func(p *consumerPeer, port, path string) func() error {
		return httpLoad("https://"+r.address(port)+path, p.clientTLS(web), "hello")
	}
	tcp := func(p *consumerPeer, send string, wait time.Duration) func() error {
		return func() error {
			c, err := tls.Dial("tcp", r.address("8444"), p.clientTLS(web))
			if err != nil {
				return err
			}
			defer c.Close()
			_ = c.SetDeadline(time.Now().Add(wait))
			_, _ = io.WriteString(c, send) // the read reports a failure
			if _, err = c.Read(make([]byte, 5)); err != nil {
				return fmt.Errorf("no greeting: %w", err)
			}
			return nil
		}
	}
	loads := consumerLoads{
		"http": get(client, "8443", "/orders/7"), "rbac": get(client, "8445", "/orders/7"),
		"tcp":      tcp(client, "hi", time.Minute),
		"outbound": socketLoad(r.here(outboundSocket), "/orders/7", "hello"),
	}
	allRefuse := func(when string) {
		for name, reason := range map[string]string{
			"http": "403", "rbac": "403", "outbound": "403", "tcp": "greeting",
		} {
			w.eventuallyFails(name+" "+when, loads[name], reason)
		}
	}
	allWork := func() {
		for name, once := range loads {
			w.Eventually(name, once)
		}
	}
	allRefuse("without rules")
	_, err = w.types(r.block("Allow", "sh"))
	w.Must(err)
	allWork()

	for _, port := range []string{"8443", "8445"} {
		w.refuses("another path", get(client, port, "/admin"), "403")
		w.refuses("the wrong client", get(wrong, port, "/orders/7"), "403")
		forged := "GET /orders/7 HTTP/1.1\r\nHost: web\r\nX-Forwarded-Client-Cert: URI=" + w.IDOf("client") +
			"\r\nX_forwarded_client_cert: URI=" + web + "\r\n"
		if code, _, err := rawRequest(r.address(port), wrong.clientTLS(web), forged); code != 403 {
			t.Errorf("a forged name got %d, %v", code, err)
		}
		if code, body, err := rawRequest(r.address(port), client.clientTLS(web), forged); code != 200 ||
			strings.Contains(body, "URI=") {
			t.Errorf("a forged header: %d, %v, and the program got %s", code, err, body)
		}
		w.refuses("no certificate", httpLoad("https://"+r.address(port), &tls.Config{InsecureSkipVerify: true}),
			"certificate required", "reset", "broken pipe")
	}
	w.refuses("the wrong client by TCP", tcp(wrong, "hi", time.Minute), "EOF", "reset")
	w.refuses("a silent client", tcp(wrong, "", 300*time.Millisecond), "greeting")
	w.OnRecord("refused", w.IDOf("wrong"), "/orders/*")
	w.Eventually("the traffic is listed", func() error {
		if out := w.MustAdmin("intention", "traffic", "--to", web); !strings.Contains(out, "/admin") {
			return errors.New(out)
		}
		return nil
	})

	deny := w.Rule("client", "web", "--deny")
	allRefuse("after a deny")
	w.MustAdmin("intention", "delete", deny)
	allWork()

	w.Node.Kill()
	w.refuses("a request without the agent", loads["http"], "503")
	w.refuses("a connection without the agent", loads["tcp"], "EOF", "reset")
	w.Must(loads["rbac"]())
	w.Must(w.RestartAgent(w.Ctx, w.Node))
	w.rotateUnder(loads)

	impostor := w.recipes("envoy.md", "/etc/envoy")
	impostor.point("8443", wrong.serve())
	run("client", impostor.block("Client with intentions", "sh"))
	w.Eventually("the second client listens", func() error {
		c, err := net.Dial("unix", impostor.here(outboundSocket))
		if err == nil {
			c.Close()
		}
		return err
	})
	w.refuses("the wrong server", socketLoad(impostor.here(outboundSocket), "/"), "EOF", "reset", "closed", "broken")
}

// Each port has its own rules. ext_authz must decide as package intention does. RBAC must never allow more, and must
// agree about plain requests.
func TestConsumerEnvoyAgrees(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	w := newConsumerWorld(t)
	web, me, shop := w.IDOf("web"), w.IDOf("client"), "spiffe://"+w.TrustDomain+"/ns/shop/*"
	type rule struct{ action, from, match, header string }
	sets := [][]rule{
		{{"allow", me, "GET /orders/*", ""}, {"allow", shop, "POST /admin", ""}, {"allow", web, "", ""}},
		{{"allow", shop, "", ""}, {"deny", me, "/Admin/*", ""}, {"deny", shop, "GET /orders/7", ""}},
		{{"allow", me, "*", "x-tenant=blue"}, {"allow", me, "POST", "host=api.shop"}, {"deny", me, "DELETE", ""}},
		{{"allow", me, "", ""}, {"deny", me, "GET", "x_tenant=blue"}, {"deny", me, "POST /", "host=api.shop"}},
		{{"allow", me, "", ""}, {"deny", web, "", ""}},
		{{"allow", me, "", ""}, {"deny", shop, "", ""}},
	}
	var rules []*identity.Intention
	var ports []uint16
	var listeners [][4]string // ext_authz and RBAC for HTTP, then both for TCP
	script, flags := "", ""
	for i, set := range sets {
		program := w.echoHeaders()
		_, port, _ := strings.Cut(program, ":")
		var n uint16
		_, _ = fmt.Sscan(port, &n)
		for _, r := range set {
			args := []string{"intention", "create", "--from", r.from, "--to", web, "--" + r.action, "--port", port}
			in := identity.Intention{
				From: identity.Pattern(r.from), To: identity.Pattern(web), Action: identity.Action(r.action),
				Ports: []uint16{n},
			}
			if r.match != "" {
				m, err := identity.ParseHTTPMatch(r.match)
				w.Must(err)
				args = append(args, "--http", r.match)
				if name, value, ok := strings.Cut(r.header, "="); ok {
					args = append(args, "--header", r.header)
					m.Headers = []identity.HeaderMatch{{Name: name, Value: value}}
				}
				in.HTTP = []identity.HTTPMatch{m}
			}
			w.MustAdmin(args...)
			in, err := identity.NormalizeIntention(spiffeid.RequireTrustDomainFromString(w.TrustDomain), in)
			w.Must(err)
			rules = append(rules, &in)
		}
		var at [4]string
		for j, options := range []string{",protocol=http1", ",protocol=http1,rbac=%d.http.json", "", ",rbac=%d.json"} {
			at[j] = harness.FreeAddress(t)
			flags += " --inbound " + at[j] + "=" + program +
				strings.Replace(options, "%d", fmt.Sprint(w.Dir, "/", i), 1)
		}
		script += fmt.Sprintf("countersign-agent envoy rbac --timeout 1m --port %s --http --out %d.http.json\n"+
			"countersign-agent envoy rbac --port %[1]s --out %[2]d.json\n", port, i)
		ports, listeners = append(ports, n), append(listeners, at)
	}
	prepare := exec.CommandContext(w.Ctx, "sh", "-ec", script+"countersign-agent envoy bootstrap"+flags+" >all.yaml")
	prepare.Dir, prepare.Env = w.Dir, w.envoyEnv("web")
	if out, err := prepare.CombinedOutput(); err != nil ||
		!strings.Contains(string(out), "does not see HTTP requests") {
		t.Fatalf("%v: %s", err, out)
	}
	w.launch("envoy", w.envoyEnv("web"), "sh", "-c",
		"exec envoy --disable-hot-restart -l warning -c "+w.Dir+"/all.yaml")
	conf := w.peer("client").clientTLS(web)
	conf.CurvePreferences = []tls.CurveID{tls.X25519}
	for _, address := range listeners[4] {
		w.Eventually("Envoy serves", httpLoad("https://"+address, conf, "hello"))
	}

	set, oracle := intention.NewSet(rules), proxy.NewChecker(nil)
	allows := func(port uint16, head string) bool {
		c := proxy.Check{From: me, To: web, Port: port}
		if head != "" {
			var err error
			c.Request, err = http.ReadRequest(bufio.NewReader(strings.NewReader(head + "\r\n")))
			w.Must(err)
		}
		return oracle.Decide(set, &c, time.Now()).Verdict == intention.Allowed
	}
	// The first three of each list are plain.
	parts := [][]string{
		{"GET", "POST", "DELETE", "HEAD"},
		{
			"/orders/7", "/admin", "/", "/ADMIN/", "/admin./x", "/%61dmin", "/orders/../admin", "//admin", "/admin;x",
			"/orders/%37", "/orders/7/", "/orders/7.", "/orders/%2e%2e/admin", "/orders/", "/orders", "/admin%20",
			"/orders/7%3Fa", "/orders/7/%20", "/orders/7..", "/orders/a%20%23", "/orders/%ed%a0%80", "/%23",
		},
		{"", "", "?a=b", "?_method=DELETE", "?a=b;%2Em%65thod=get"},
		{"web", "api.shop", "API.shop:80", "api.shop.", "api.shop.evil"},
		{
			"", "X-Tenant: blue\r\n", "X-Tenant: red\r\n", "X-Tenant: blue\r\nX-Tenant: red\r\n",
			"X-Tenant: red, BLUE\r\n",
			"X-Tenant:\r\nX-Tenant: blue\r\n", "X_Tenant: blue\r\n", "X-Tenant: blue\r\nX.Tenant: red\r\n",
			"X-HTTP-Method-Override: DELETE\r\n", "X_HTTP_Method: DELETE\r\n", "X-Original-URL: /admin/x\r\n",
			"X-Forwarded-Host: api.shop\r\n", "Forwarded: host=web\r\n",
		},
	}
	random, seen := rand.New(rand.NewPCG(1, 2)), map[[2]bool]int{}
	for i, at := range listeners {
		for _, address := range at[2:] {
			if code, _, err := rawRequest(address, conf, "GET / HTTP/1.1\r\nHost: web\r\n"); (code == 200) !=
				allows(ports[i], "") {
				t.Errorf("rules %d, by connection: got %d, %v", i, code, err)
			}
		}
		for range []int{120, 120, 120, 120, 5, 5}[i] {
			var p []any
			plain := true
			for _, list := range parts {
				n := random.IntN([]int{3, len(list)}[random.IntN(2)])
				p, plain = append(p, list[n]), plain && n < 3
			}
			head := fmt.Sprintf("%s %s%s HTTP/1.1\r\nHost: %s\r\n%s", p...)
			code, _, err := rawRequest(at[0], conf, head)
			if want := allows(ports[i], head); err != nil || (code == 200) != want {
				t.Errorf("rules %d, ext_authz: got %d, %v, want allowed=%v for\n%s", i, code, err, want, head)
			}
			// RBAC's first filter removes these lines, so the program must not get them.
			kept := slices.DeleteFunc(slices.Collect(strings.Lines(head)), func(line string) bool {
				return strings.HasPrefix(line, "X_") || strings.HasPrefix(line, "X.")
			})
			code, body, err := rawRequest(at[1], conf, head)
			got, want := code == 200, allows(ports[i], strings.Join(kept, ""))
			if err != nil || got && !want || plain && got != want || strings.Contains(body, "X_") ||
				strings.Contains(body, "X.") {
				t.Errorf("rules %d, RBAC: got %d, %v, %s, want allowed=%v for\n%s", i, code, err, body, want, head)
			}
			seen[[2]bool{got, want}]++
		}
	}
	if t.Log("by RBAC's and the rules' verdicts:", seen); seen[[2]bool{true, true}] < 50 || seen[[2]bool{}] < 50 {
		t.Error("the requests are too one-sided to show anything")
	}
}
