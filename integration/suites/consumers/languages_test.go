//go:build integration

package consumers

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// languageRecipe is a section of docs/consumers/languages.md.
type languageRecipe struct {
	heading, language string
	speaks            string // "line" (the server sends one, and closes), "http" or "grpc"
	partnerPort       bool   // the partner has ports of its own
}

func TestConsumerNodeTLS(t *testing.T) {
	t.Parallel() // it mostly waits
	harness.TypesManual(t)
	harness.NeedPrograms(t, "node")
	testLanguageRecipes(t, languageRecipe{heading: "Node's tls", language: "js", speaks: "line", partnerPort: true})
}

func TestConsumerLanguages(t *testing.T) {
	harness.Slow(t, "languages")
	harness.TypesManual(t)
	recipes := []languageRecipe{
		{heading: "Go", language: "go", speaks: "http"},
		{heading: "py-spiffe and cryptography", language: "python", speaks: "line"},
		{heading: "Python's ssl", language: "python", speaks: "line", partnerPort: true},
		{heading: "grpcio", language: "python", speaks: "grpc", partnerPort: true},
		{heading: "java-spiffe and Tomcat", language: "java", speaks: "http"},
		{heading: "Java's key stores", language: "java", speaks: "line", partnerPort: true},
		{heading: "grpc-js", language: "js", speaks: "grpc", partnerPort: true},
		{heading: "gRPC's bundle map", language: "go", speaks: "grpc"},
	}
	t.Run("cargo is installed", func(t *testing.T) { // so that the run's count of skipped tests shows it
		harness.NeedPrograms(t, "cargo")
		recipes = append(recipes, languageRecipe{heading: "Rust", language: "rust", speaks: "line"})
	})
	testLanguageRecipes(t, recipes...)
}

// languageLink is the test on both sides of a recipe's program: it calls one port, and is called at another.
type languageLink struct {
	languageRecipe
	w       *consumerWorld
	address string
	peers   []*consumerPeer // whom the program must accept here
	// The upstream is each of these in turn, one for each handshake.
	servers atomic.Pointer[[]*tls.Config]
	turn    atomic.Int64
}

// testLanguageRecipes takes the programs through one rotation, with peers of both trust domains on both sides.
func testLanguageRecipes(t *testing.T, recipes ...languageRecipe) {
	w := newFederatedWorld(t)
	own, partner := w.peer("api", "--dns", "api.shop"), w.partner.peer("api", "--dns", "api.shop")
	// Its names begin with the right ones, so that a check of a prefix lets it in.
	wrong := w.peer("api-2", "--dns", "api.shop.other")
	wrongPartner := w.partner.peer("api-2", "--dns", "api.shop.other")
	shared := w.recipes("languages.md", "/run/web", "/etc/web")
	w.typesEntry(shared.block("Before you start", "sh"))
	w.Must(os.WriteFile(shared.here("/etc/web/password"), []byte("only for this test\n"), 0o600))
	conf := shared.write("/etc/web/files.yaml", shared.block("Before you start", "yaml"))
	files := []string{filepath.Join(harness.Bin, "countersign-agent"), "files", "-c", conf}
	w.Eventually("the files are written", func() error {
		if out, err := runTool(w.World, "", w.EnvOf("web"), append(files, "--once")...); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	})
	w.launch("files", w.EnvOf("web"), files...)

	var links []*languageLink
	programs := map[*languageLink]*cluster.Process{}
	for _, p := range recipes {
		r := w.recipes("languages.md", "/srv/web", "8443", "8444")
		r.places["/run/web"], r.places["/etc/web"] = shared.here("/run/web"), shared.here("/etc/web")
		var its []*languageLink
		if p.partnerPort {
			its = append(its, p.link(r, "8443", "9443", own), p.link(r, "8444", "9444", partner))
		} else {
			its = append(its, p.link(r, "8443", "9443", own, partner))
		}
		program := p.start(r, w.EnvOf("web"))
		for _, l := range its {
			links, programs[l] = append(links, l), program
		}
	}
	links = slices.DeleteFunc(links, func(l *languageLink) bool {
		return !w.listens(l.heading, programs[l], l.address)
	})
	loads := consumerLoads{}
	for _, l := range links {
		for _, p := range l.peers {
			loads[l.heading+", called from "+p.w.TrustDomain] = l.call(p.clientTLS(w.IDOf("web")))
		}
	}
	w.rotateUnder(loads)

	for _, l := range links {
		strangers := map[string]*consumerPeer{"another ID": wrong, "another ID of the partner": wrongPartner}
		if l.partnerPort {
			// It has the right DNS name, so only separate roots keep it out of grpcio.
			other := map[*consumerPeer]*consumerPeer{own: partner, partner: own}
			strangers["the other trust domain's ID"] = other[l.peers[0]]
		}
		l.refusesAll(strangers)
		check := w.resumesNoSession
		if l.heading == "java-spiffe and Tomcat" || l.heading == "grpc-js" {
			check = w.endsSessions
		}
		check(l.heading, l.peers[0].clientTLS(w.IDOf("web")), l.call)
	}
}

// underAnotherRoot returns a well-formed copy of the peer's SVID, whose only fault is a root that nobody trusts.
func (p *consumerPeer) underAnotherRoot() *tls.Certificate {
	svid, err := p.Source.GetX509SVID()
	p.w.Must(err)
	key, _, err := cluster.NewKey()
	p.w.Must(err)
	root := &x509.Certificate{
		Subject: pkix.Name{CommonName: "another root"}, IsCA: true, BasicConstraintsValid: true,
		KeyUsage: x509.KeyUsageCertSign, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
	}
	rootDER, err := x509.CreateCertificate(rand.Reader, root, root, key.Public(), key)
	p.w.Must(err)
	root, err = x509.ParseCertificate(rootDER)
	p.w.Must(err)
	leaf := *svid.Certificates[0]
	leaf.NotAfter, leaf.SignatureAlgorithm = root.NotAfter, x509.UnknownSignatureAlgorithm
	der, err := x509.CreateCertificate(rand.Reader, &leaf, root, leaf.PublicKey, key)
	p.w.Must(err)
	return &tls.Certificate{Certificate: [][]byte{der, rootDER}, PrivateKey: svid.PrivateKey}
}

// refusesAll tries the strangers, and the right names under another root, as clients and as servers.
func (l *languageLink) refusesAll(strangers map[string]*consumerPeer) {
	w, right := l.w, l.peers[0]
	clients, servers := map[string]*tls.Config{}, map[string]*tls.Config{}
	for what, p := range strangers {
		clients[what], servers[what] = p.clientTLS(w.IDOf("web")), p.upstreamTLS()
	}
	forged := right.underAnotherRoot()
	for what, cert := range map[string]*tls.Certificate{"no certificate": {}, "another root": forged} {
		clients[what] = right.clientTLS(w.IDOf("web"))
		clients[what].GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return cert, nil
		}
	}
	servers["another root"] = right.upstreamTLS()
	servers["another root"].GetCertificate = func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return forged, nil }

	// Every library words it differently. That the program is up shows in the good request at the end.
	refusal := []string{
		"EOF", "connection reset", "broken pipe", "closed", "remote error: tls", "status 50",
		"PermissionDenied", "Unavailable", "UNAVAILABLE",
	}
	for what, conf := range clients {
		before := l.turn.Load()
		w.refuses(l.heading+", a client with "+what, l.call(conf), refusal...)
		if l.turn.Load() != before {
			w.T.Errorf("%s served a client with %s", l.heading, what)
		}
	}
	good, accepted := l.call(right.clientTLS(w.IDOf("web"))), l.servers.Load()
	for what, conf := range servers {
		before := l.turn.Load()
		l.servers.Store(&[]*tls.Config{conf})
		w.refuses(l.heading+", a server with "+what, good, refusal...)
		if l.turn.Load() == before {
			w.T.Errorf("%s did not call the server with %s", l.heading, what)
		}
	}
	l.servers.Store(accepted)
	if err := good(); err != nil {
		w.T.Errorf("%s, after the refusals: %v", l.heading, err)
	}
}

// upstreamTLS accepts any trusted client, and resumes no session: that would skip the certificates.
func (p *consumerPeer) upstreamTLS() *tls.Config {
	conf := tlsconfig.MTLSServerConfig(p.Source, p.Source, tlsconfig.AuthorizeAny())
	conf.SessionTicketsDisabled = true
	return conf
}

// link starts the upstream at a port of the page. It answers with its client's SPIFFE ID.
func (p languageRecipe) link(r *consumerRecipes, port, apiPort string, peers ...*consumerPeer) *languageLink {
	w := r.w
	l := &languageLink{languageRecipe: p, w: w, address: r.address(port), peers: peers}
	var servers []*tls.Config
	for _, peer := range peers {
		servers = append(servers, peer.upstreamTLS())
	}
	l.servers.Store(&servers)
	conf := &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
		now := *l.servers.Load()
		return now[int(l.turn.Add(1))%len(now)], nil
	}}
	listener, err := net.Listen("tcp", harness.FreeAddress(w.T))
	w.Must(err)
	w.T.Cleanup(func() { listener.Close() })
	r.point(apiPort, listener.Addr().String())
	idOf := func(s tls.ConnectionState) string { return s.PeerCertificates[0].URIs[0].String() }

	switch p.speaks {
	case "http":
		w.serveHTTP(tls.NewListener(listener, conf), func(r *http.Request) string { return idOf(*r.TLS) })
	case "grpc":
		hello := func(_ any, call grpc.ServerStream) error {
			if err := call.RecvMsg(new(wrapperspb.StringValue)); err != nil {
				return err
			}
			from, _ := grpcpeer.FromContext(call.Context())
			return call.SendMsg(wrapperspb.String(idOf(from.AuthInfo.(credentials.TLSInfo).State)))
		}
		s := grpc.NewServer(grpc.Creds(credentials.NewTLS(conf)), grpc.UnknownServiceHandler(hello))
		w.T.Cleanup(s.Stop)
		go func() { _ = s.Serve(listener) }()
	default:
		go func() {
			for c, err := listener.Accept(); err == nil; c, err = listener.Accept() {
				go func() {
					secured := tls.Server(c, conf)
					defer secured.Close()
					if secured.HandshakeContext(w.Ctx) == nil {
						fmt.Fprintln(secured, idOf(secured.ConnectionState()))
					}
				}()
			}
		}()
	}
	return l
}

// call returns a load: one request on a new connection, whose answer shows that the upstream saw web.
func (l *languageLink) call(conf *tls.Config) func() error {
	want, ask := l.w.IDOf("web"), askForLine
	switch l.speaks {
	case "http":
		return httpLoad("https://"+l.address, conf, want)
	case "grpc":
		ask = askByGRPC
	}
	return func() error {
		ctx, cancel := context.WithTimeout(l.w.Ctx, 30*time.Second)
		defer cancel()
		got, err := ask(ctx, l.address, conf)
		if err == nil && got != want {
			err = fmt.Errorf("the answer is %q", got)
		}
		return err
	}
}

func askForLine(ctx context.Context, address string, conf *tls.Config) (string, error) {
	c, err := (&tls.Dialer{Config: conf}).DialContext(ctx, "tcp", address)
	if err != nil {
		return "", err
	}
	defer c.Close()
	deadline, _ := ctx.Deadline()
	_ = c.SetDeadline(deadline)
	line, err := bufio.NewReader(c).ReadString('\n')
	return strings.TrimSpace(line), err
}

func askByGRPC(ctx context.Context, address string, conf *tls.Config) (string, error) {
	c, err := grpc.NewClient(address, grpc.WithTransportCredentials(credentials.NewTLS(conf)))
	if err != nil {
		return "", err
	}
	defer c.Close()
	var answer wrapperspb.StringValue
	err = c.Invoke(ctx, "/shop.Shop/Hello", wrapperspb.String("hello"), &answer)
	return answer.GetValue(), err
}

// start writes the recipe's program, and runs its commands with the libraries of tools/languages.
func (p languageRecipe) start(r *consumerRecipes, env []string, javaOptions ...string) *cluster.Process {
	w := r.w
	tools := cluster.Tool("languages")
	switch p.language {
	case "java":
		w.Must(os.Symlink(tools+"/java", r.here("/srv/web/lib")))
	case "rust":
		lock, err := os.ReadFile("testdata/languages/Cargo.lock")
		w.Must(err)
		r.write("/srv/web/Cargo.lock", string(lock))
		r.write("/srv/web/Cargo.toml", harness.TextOf(w.T, "../examples/languages/rust/Cargo.toml"))
		w.Must(os.Mkdir(r.here("/srv/web/src"), 0o755))
	}
	r.write("/srv/web/"+map[string]string{
		"go": "main.go", "rust": "src/main.rs", "python": "web.py", "java": "Web.java", "js": "web.js",
	}[p.language], r.block(p.heading, p.language))

	// The last command takes the shell's place, so that it gets the signal at the end.
	commands := slices.Collect(strings.Lines(r.block(p.heading, "sh")))
	commands[len(commands)-1] = "exec " + commands[len(commands)-1]
	return w.launch(p.language, append(env,
		"PYTHONPATH="+tools+"/python", "NODE_PATH="+cluster.Tool("node/node_modules"),
		"CARGO_TARGET_DIR="+tools+"/rust/target", "CARGO_PROFILE_DEV_DEBUG=false", "CARGO_NET_OFFLINE=true",
		"JAVA_TOOL_OPTIONS=-XX:TieredStopAtLevel=1 -XX:+UseSerialGC "+strings.Join(javaOptions, " "), // for two cores
	), "sh", "-ec", strings.Join(commands, ""))
}

// listens waits for a program that may have to be compiled first. If it ends instead, the test fails but goes on.
func (w *consumerWorld) listens(name string, p *cluster.Process, address string) bool {
	for !p.Exited() && harness.Pause(w.Ctx, 200*time.Millisecond) {
		if c, err := net.Dial("tcp", address); err == nil {
			c.Close()
			return true
		}
	}
	w.T.Errorf("%s does not listen at %s", name, address)
	return false
}
