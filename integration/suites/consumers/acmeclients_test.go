//go:build integration

package consumers

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/testing/acmetest"
)

// acmeRig has three members behind a balancer. The clients run the first command that "acme account create" prints
// for them, with further flags that keep them on loopback and in the test's folder. TestACMEHosts runs the whole text.
type acmeRig struct {
	*harness.World
	shell             *harness.Terminal
	dns               *acmetest.DNS
	httpPort, tlsPort string
	ports             []string // of the members

	turn  atomic.Int32
	front atomic.Pointer[httptest.Server] // if set, it balances each request; otherwise each connection is balanced
	kill  atomic.Bool                     // the member of the next order dies when the order is finalized
	lost  chan *cluster.Member
}

func portOf(address string) string { return address[strings.LastIndex(address, ":")+1:] }

// awaitACME waits until accounts can be made, and every member is healthy and knows the leader.
func awaitACME(w *harness.World) {
	for _, m := range w.Members {
		(&harness.Care{World: w}).Status(m, "the cluster is healthy",
			func(s *harness.ClusterStatus) bool { return s.Healthy })
	}
}

func newACMERig(t *testing.T) *acmeRig {
	r := &acmeRig{
		dns: acmetest.NewDNS(t), httpPort: portOf(harness.FreeAddress(t)), tlsPort: portOf(harness.FreeAddress(t)),
		lost: make(chan *cluster.Member, 1),
	}
	balancer, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { balancer.Close() })
	r.World = harness.NewWorldOf(t, harness.Bin, 3, "", func(c *cluster.Cluster) {
		c.TrustDomain = "example.org"
		c.Prepare = func(*cluster.Member) error {
			r.ports = append(r.ports, harness.FreeAddress(t))
			c.ServerYAML = fmt.Sprintf("acme_server: {listen: '%s', url: 'https://localhost:%s', resolver: '%s', "+
				"http_port: %s, tls_port: %s, publish_ahead: 1s}\n", r.ports[len(r.ports)-1],
				portOf(balancer.Addr().String()), r.dns.Address, r.httpPort, r.tlsPort)
			return nil
		}
	})
	awaitACME(r.World)
	go r.balance(balancer)
	tools := cluster.Tool("acmeclients")
	closed := "http://" + harness.FreeAddress(t) // where any request for another host would go
	r.shell = &harness.Terminal{T: t, Ctx: r.Ctx, Dir: r.Dir, Enter: func(f func() error) error { return f() }}
	r.shell.Env = []string{
		"PATH=" + harness.Bin + ":" + tools + "/usr/bin:" + tools + "/python/bin:" + os.Getenv("PATH"),
		"PYTHONPATH=" + tools + "/python", "HOME=" + r.Dir, "COUNTERSIGN_ADMIN_SOCKET=" + r.Members[0].Socket,
		"HTTP_PROXY=" + closed, "HTTPS_PROXY=" + closed, "NO_PROXY=localhost", "GORACE=" + os.Getenv("GORACE"),
	}
	return r
}

func (r *acmeRig) must(err error) {
	r.T.Helper()
	if err != nil {
		r.T.Fatal(err)
	}
}

// dialNext connects to the next member that runs.
func (r *acmeRig) dialNext() (conn net.Conn, member int, err error) {
	for range r.ports {
		member = int(r.turn.Add(1)) % len(r.ports)
		if conn, err = net.Dial("tcp", r.ports[member]); err == nil {
			break
		}
	}
	return conn, member, err
}

func (r *acmeRig) balance(l net.Listener) {
	for {
		client, err := l.Accept()
		if err != nil {
			return
		}
		go func() {
			defer client.Close()
			var to net.Conn
			if front := r.front.Load(); front != nil {
				to, _ = net.Dial("tcp", front.Listener.Addr().String())
			} else {
				to, _, _ = r.dialNext()
			}
			if to != nil {
				go func() { io.Copy(to, client); to.Close() }()
				io.Copy(client, to)
			}
		}()
	}
}

// balanceRequests ends TLS at the balancer from now on.
func (r *acmeRig) balanceRequests() {
	dir := filepath.Join(r.Dir, "front")
	r.MustAdmin("x509", "mint", "--id", "spiffe://example.org/front", "--dns", "localhost", "--write", dir)
	cert, err := tls.LoadX509KeyPair(filepath.Join(dir, "svid.pem"), filepath.Join(dir, "key.pem"))
	r.must(err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(r.MustAdmin("bundle", "show", "--format", "pem")))
	var mu sync.Mutex
	var last, owner int
	proxy := &httputil.ReverseProxy{
		Rewrite:  func(p *httputil.ProxyRequest) { p.SetURL(&url.URL{Scheme: "https", Host: "localhost"}) },
		ErrorLog: log.New(io.Discard, "", 0),
		Transport: &http.Transport{
			DisableKeepAlives: true, TLSClientConfig: &tls.Config{RootCAs: roots},
			DialContext: func(context.Context, string, string) (conn net.Conn, err error) {
				conn, last, err = r.dialNext()
				return conn, err
			},
		},
	}
	front := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		// Otherwise the server closes the request's body when the answer begins. If the proxy has not seen the end of
		// that body yet, it takes that for an error, and cuts the answer short.
		if err := http.NewResponseController(w).EnableFullDuplex(); err != nil {
			r.T.Error(err)
		}
		if strings.HasSuffix(req.URL.Path, "/finalize") && r.kill.Swap(false) {
			r.Members[owner].Kill()
			r.lost <- r.Members[owner]
		}
		if proxy.ServeHTTP(w, req); strings.HasSuffix(req.URL.Path, "/new-order") {
			owner = last
		}
	}))
	front.TLS = &tls.Config{Certificates: []tls.Certificate{cert}}
	front.StartTLS()
	r.T.Cleanup(front.Close)
	r.front.Store(front)
}

// recipe returns the block below a heading of what "acme account create" has printed.
func (r *acmeRig) recipe(printed, client string) string {
	_, rest, ok := strings.Cut(printed, "\n# "+client)
	if !ok {
		r.T.Fatalf("no lines for %s in:\n%s", client, printed)
	}
	_, rest, _ = strings.Cut(rest, "\n")
	block, _, _ := strings.Cut(rest, "\n\n")
	return strings.NewReplacer("/etc/countersign", r.Dir, "/var/lib", r.Dir, "< roots.pem", "< "+r.Dir+"/roots.pem").
		Replace(block)
}

// firstCommand leaves out the rest of a recipe, which would write to this machine's system folders.
func (r *acmeRig) firstCommand(printed, client string) string {
	harness.WriteFile(r.T, filepath.Join(r.Dir, "acme-reload.sh"), nil)
	line, _, _ := strings.Cut(strings.ReplaceAll(r.recipe(printed, client), "\\\n", ""), "\n")
	return line
}

// acmeClient is a real client. obtain gets a new certificate, and renew does so only if the client sees a need.
type acmeClient struct {
	account, file string
	obtain, renew func() error
	revoke        func() error // nil: the client cannot
}

func (r *acmeRig) run(line string) error {
	if _, stderr, err := r.shell.Run(line); err != nil {
		return fmt.Errorf("%w: %s", err, stderr)
	}
	return nil
}

func (r *acmeRig) certbot(printed string) acmeClient {
	own := " --config-dir certbot --work-dir certbot/work --logs-dir certbot/logs"
	line := r.firstCommand(printed, "certbot") + own + " --http-01-address 127.0.0.1 --http-01-port " + r.httpPort
	env, _, _ := strings.Cut(line, " ")
	return acmeClient{
		account: "shop", file: "certbot/live/www.shop.example.org/fullchain.pem",
		obtain: func() error { return r.run(line + " --force-renewal") },
		renew: func() error { // as if Retry-After had passed
			return r.run("sed -i /ari_retry_after/d certbot/renewal/*.conf && " + env +
				" certbot renew --no-random-sleep-on-renew" + own)
		},
		revoke: func() error {
			return r.run(env + " certbot revoke -n --cert-name www.shop.example.org --reason keycompromise " +
				"--no-delete-after-revoke" + own)
		},
	}
}

// lego gets a wildcard by dns-01. This version knows no renewal information, and renews at every run.
func (r *acmeRig) lego() acmeClient {
	printed := r.shell.OK("countersign acme account create lego --id spiffe://example.org/lego " +
		"--dns '*.lego.example.org' --challenge dns-01")
	api := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		body, _ := io.ReadAll(req.Body)
		if m := regexp.MustCompile(`"fqdn":"(.*?)","value":"(.*?)"`).FindSubmatch(body); m != nil {
			r.dns.AddTXT(string(m[1]), string(m[2]))
		}
	}))
	r.T.Cleanup(api.Close)
	line := "HTTPREQ_ENDPOINT=" + api.URL + " HTTPREQ_POLLING_INTERVAL=1 " + strings.NewReplacer(
		"PROVIDER", "httpreq --dns.disable-cp --dns.resolvers "+r.dns.Address, "-d www.lego.example.org",
		"-d '*.lego.example.org'",
	).Replace(r.firstCommand(printed, "lego 4"))
	flags, _, _ := strings.Cut(line, " run ")
	return acmeClient{
		account: "lego", file: "lego/lego/certificates/_.lego.example.org.crt",
		obtain: func() error { return r.run(line) },
		renew:  func() error { return r.run(flags + " renew --no-random-sleep") },
		revoke: func() error { return r.run(flags + " revoke --keep --reason 4") },
	}
}

// caddy uses tls-alpn-01. It keeps running, and asks for renewal information every few seconds.
func (r *acmeRig) caddy() acmeClient {
	printed := r.shell.OK("countersign acme account create caddy --id spiffe://example.org/caddy " +
		"--dns caddy.example.org --challenge tls-alpn-01 --ttl 30m")
	options := fmt.Sprintf("{\n admin off\n default_bind 127.0.0.1\n http_port %s\n https_port %s\n"+
		" storage file_system %s/caddy\n servers {\n protocols h1 h2\n }",
		portOf(harness.FreeAddress(r.T)), r.tlsPort, r.Dir)
	file := filepath.Join(r.Dir, "Caddyfile")
	text := strings.Replace(r.recipe(printed, "Caddy"), "renew_interval 150s", "renew_interval 1s", 1)
	harness.WriteFile(r.T, file, []byte(strings.Replace(text, "{", options, 1)+"\n"))
	c := acmeClient{account: "caddy", file: "caddy/certificates/*/*/*.crt", renew: func() error { return nil }}
	var p *cluster.Process
	c.obtain = func() (err error) {
		if p != nil {
			p.Kill()
		}
		r.must(errors.Join(os.RemoveAll(r.Dir+"/caddy/certificates"), os.RemoveAll(r.Dir+"/caddy/locks")))
		out := new(harness.LockedBuffer)
		p, err = r.Start("caddy", r.shell.Env, out, "sh", "-c", `exec "$0" run --config "$1" 2>&1`,
			cluster.Tool("proxies/bin/caddy"), file)
		r.must(err)
		r.Eventually("Caddy gets a certificate, or fails", func() error {
			if strings.Contains(out.String(), "could not get certificate from issuer") {
				err = errors.New(out.String())
			} else if !strings.Contains(out.String(), "certificate obtained successfully") {
				return errors.New(out.String())
			}
			return nil
		})
		return err
	}
	return c
}

// verify checks a client's certificate against the cluster's present roots, and returns its root.
func (r *acmeRig) verify(c acmeClient) (root string, err error) {
	files, _ := filepath.Glob(filepath.Join(r.Dir, c.file))
	if len(files) != 1 {
		return "", fmt.Errorf("%s matches %v", c.file, files)
	}
	chain, _ := os.ReadFile(files[0])
	return r.verifyChain(c.account, chain)
}

func (r *acmeRig) verifyChain(account string, chain []byte) (root string, err error) {
	block, rest := pem.Decode(chain)
	if block == nil {
		return "", fmt.Errorf("%s has no certificate", account)
	}
	leaf, err := x509.ParseCertificate(block.Bytes)
	if err != nil || !strings.HasSuffix(leaf.URIs[0].Path, "/"+account) {
		return "", fmt.Errorf("%s has another ID: %v", account, err)
	}
	opts := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool()}
	opts.Roots.AppendCertsFromPEM([]byte(r.MustAdmin("bundle", "show", "--format", "pem")))
	opts.Intermediates.AppendCertsFromPEM(rest)
	chains, err := leaf.Verify(opts)
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("%x", chains[0][len(chains[0])-1].SubjectKeyId), nil
}

// awaitRotation waits until the status of the root's rotation has the text.
func (r *acmeRig) awaitRotation(text string) {
	r.T.Helper()
	r.Eventually("the rotation says "+text, func() error {
		if out := r.MustAdmin("bundle", "status", "--kind", "x509"); !strings.Contains(out, text) {
			return errors.New(out)
		}
		return nil
	})
}

// awaitRules returns when every member has the latest accounts, because a member catches up before it lists them.
func (r *acmeRig) awaitRules() {
	r.T.Helper()
	for _, m := range r.Members {
		_, err := m.Admin(r.Ctx, harness.Bin, "acme", "account", "list")
		r.must(err)
	}
}

// restartLost starts the member that the balancer has killed, and waits until the cluster is whole again.
func (r *acmeRig) restartLost() {
	r.T.Helper()
	select {
	case m := <-r.lost:
		r.must(r.RestartMember(r.Ctx, m))
	default:
		r.T.Fatal("no member was lost")
	}
	awaitACME(r.World)
}

// TestACMEClients runs docs/identities/acme.md with certbot, lego and Caddy.
func TestACMEClients(t *testing.T) {
	harness.Slow(t, "acmeclients", "proxies")
	harness.NeedCondaProgram(t, cluster.Tool("proxies/bin/caddy"))
	harness.TypesManual(t)
	r, lines := newACMERig(t), harness.DutyLines(t)
	// typeUntil runs the page's lines up to the one with the text, and returns what that prints.
	typeUntil := func(text string) (out string) {
		for done := false; !done; lines = lines[1:] {
			out, done = r.shell.OK(lines[0].Text), strings.Contains(lines[0].Text, text)
		}
		return out
	}
	printed := typeUntil("account create")
	typeUntil("roots.pem")
	clients := []acmeClient{r.certbot(printed), r.lego(), r.caddy()}
	for _, c := range clients {
		r.must(c.obtain())
	}
	old, err := r.verify(clients[0])
	r.must(err)
	before, _ := os.ReadFile(filepath.Join(r.Dir, clients[0].file))
	r.must(clients[0].renew())
	if after, _ := os.ReadFile(filepath.Join(r.Dir, clients[0].file)); string(after) != string(before) {
		t.Error("certbot has renewed a fresh certificate")
	}

	// The clients keep the old roots.pem.
	typeUntil("bundle status")
	r.awaitRotation("acme:shop")
	r.awaitRotation("acme:lego")
	for _, c := range clients {
		r.Eventually(c.account+" has a certificate under the new root", func() error {
			r.must(c.renew()) // again, if a member was behind
			root, err := r.verify(c)
			if root == old {
				return errors.New("it has the old one")
			}
			return err
		})
	}
	r.awaitRotation("may still present the old ones")
	typeUntil("bundle change")
	r.MustAdmin("bundle", "change", "--ignore", "acme:lego", "--ignore", "acme:caddy")
	r.awaitRotation("done")

	r.shell.OK("countersign bundle show --format pem > roots.pem")
	r.balanceRequests()
	for _, c := range clients {
		r.kill.Store(true)
		if err := c.obtain(); err == nil || !strings.Contains(err.Error(), "Place a new order") {
			t.Fatalf("%s, when its member is lost: %v", c.account, err)
		}
		r.must(c.obtain())
		r.restartLost()
		_, err := r.verify(c)
		r.must(err)
	}

	for _, c := range clients {
		r.shell.OK("countersign acme account update " + c.account + " --challenge none")
		r.awaitRules()
		r.must(c.obtain())
	}

	typeUntil("account delete")
	r.awaitRules()
	if err := clients[0].obtain(); err == nil || !strings.Contains(err.Error(), "not found") {
		t.Errorf("certbot without an account: %v", err)
	}
}

// TestACMEClientsRevoke has certbot and lego revoke their certificates, and certbot replace its own.
func TestACMEClientsRevoke(t *testing.T) {
	harness.Slow(t, "acmeclients")
	r := newACMERig(t)
	printed := r.shell.OK("countersign acme account create shop --id spiffe://example.org/edge/shop " +
		"--dns '*.shop.example.org'")
	r.shell.OK("countersign bundle show --format pem > roots.pem")
	r.awaitRules()
	certbot := r.certbot(printed)
	for _, c := range []acmeClient{certbot, r.lego()} {
		r.must(c.obtain())
		r.must(c.revoke())
		if err := c.revoke(); err == nil || !strings.Contains(err.Error(), "revoked already") {
			t.Errorf("%s, a second time: %v", c.account, err)
		}
	}
	r.awaitRules()
	before := harness.TextOf(t, filepath.Join(r.Dir, certbot.file))
	if r.must(certbot.renew()); harness.TextOf(t, filepath.Join(r.Dir, certbot.file)) == before {
		t.Fatal("certbot has not replaced the revoked certificate")
	}

	// Another machine has only the certificate and its key.
	directory := regexp.MustCompile(`--server \S+`).FindString(printed)
	r.must(r.run("REQUESTS_CA_BUNDLE=roots.pem certbot revoke -n --no-delete-after-revoke " + directory +
		" --config-dir finder --work-dir finder --logs-dir finder --cert-path " + certbot.file +
		" --key-path " + filepath.Dir(certbot.file) + "/privkey.pem"))
	if err := certbot.revoke(); err == nil || !strings.Contains(err.Error(), "revoked already") {
		t.Errorf("after the revocation by its key: %v", err)
	}
}
