//go:build integration

package consumers

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// consumerWorld is one member and one agent with short-lived SVIDs, for tests that run the recipes of docs/consumers
// against programs that are not ours. Such a test reads:
//
//	w := newConsumerWorld(t)
//	w.entryFor("web", "--dns", "web.shop")               // only if the default identity is not enough
//	r := w.recipes("proxies.md", "/etc/nginx", "8443")   // the folders and ports to replace
//	conf := r.write("/etc/nginx/nginx.conf", r.block("nginx", "nginx"))
//	w.launch("nginx", w.envOf("web"), "nginx", "-c", conf) // its log is shown after a failure
//	good, wrong := w.peer("client"), w.peer("wrong")
//	w.rotateUnder(consumerLoads{"nginx": good.get(r.address("8443"), w.idOf("web"))})
//	w.refuses("the wrong client", wrong.get(r.address("8443"), w.idOf("web")), "403")
//
// Any name is an identity, spiffe://DOMAIN/ns/shop/sa/NAME (IDOf). A process has it, and no other, if it starts with
// EnvOf(NAME), under any user. A rotation takes about 20 s, so start many programs and pass all their loads to one.
// No method may be called from two goroutines, but the functions that get returns may.
type consumerWorld struct {
	*harness.AccessWorld
	partner *consumerWorld // only in a federated world
}

// The trust domains as the pages name them, and the partner's as the tests do.
const (
	pageDomain        = "example.org"
	pagePartnerDomain = "partner.example"
	partnerDomain     = "partner.test"
)

// newConsumerWorld starts the world. An edit may add to ServerYAML and AgentYAML, or replace them. SVIDs are renewed
// after ten seconds, which leaves a program on a busy machine another ten to load them.
func newConsumerWorld(t *testing.T, edits ...func(*cluster.Cluster)) *consumerWorld {
	t.Helper()
	w := &consumerWorld{AccessWorld: harness.NewAccessWorld(t, 1, "x509_ttl: 20s\nmax_staleness: 1m\n", edits...)}
	w.Must(os.Chmod(w.Dir, 0o711)) // some programs run as another user
	return w
}

// newFederatedWorld also starts w.partner, and lets the two trust each other. An identity of either gets the other's
// bundle by entryFor or peer, and not by default.
func newFederatedWorld(t *testing.T, edits ...func(*cluster.Cluster)) *consumerWorld {
	t.Helper()
	public := func(c *cluster.Cluster) {
		address := harness.FreeAddress(t)
		c.ServerYAML += fmt.Sprintf("public: {listen: %q, url: %q}\nfederation: {refresh_hint: 1s}\n",
			address, "https://"+address)
	}
	w := newConsumerWorld(t, append(edits, public)...)
	w.partner = newConsumerWorld(t, public, func(c *cluster.Cluster) { c.TrustDomain = partnerDomain })
	w.partner.partner = w
	answer := w.partner.MustAdmin("federation", "accept", w.MustAdmin("federation", "invite"))
	w.MustAdmin("federation", "accept", "--no-token", answer)
	return w
}

// launch also notes the last argument for TypesManual, which is the script if the program is a shell.
func (w *consumerWorld) launch(name string, env []string, argv ...string) *cluster.Process {
	w.T.Helper()
	harness.NoteRun(w.T, argv[len(argv)-1])
	return w.AccessWorld.Launch(name, env, argv...)
}

// types runs a page's commands in an operator's shell. They answer in JSON.
func (w *consumerWorld) types(script string) (string, error) {
	return subjectShell(w, script, "COUNTERSIGN_ADMIN_SOCKET="+w.Members[0].Socket, "COUNTERSIGN_OUTPUT=json")
}

// typesEntry runs a page's "entry create", and returns the entry's ID.
func (w *consumerWorld) typesEntry(line string) string {
	w.T.Helper()
	out, err := w.types(line)
	w.Must(err)
	id := regexp.MustCompile(`"id": *"([^"]+)"`).FindStringSubmatch(out) // a warning may stand beside it
	if id == nil {
		w.T.Fatalf("%s: no ID in %s", line, out)
	}
	return id[1]
}

// entryFor gives name's processes an entry with these flags of "entry create". Call it before they start.
func (w *consumerWorld) entryFor(name string, flags ...string) string {
	w.T.Helper()
	return w.entryOf(name, append(flags, "-s", "k8s:ns:shop", "-s", "k8s:sa:"+name))
}

func (w *consumerWorld) entryOf(name string, flags []string) string {
	w.T.Helper()
	if w.partner != nil {
		flags = append(flags, "--federates-with", w.partner.TrustDomain)
	}
	return w.CreateEntry(append(flags, "--id", w.IDOf(name))...)
}

// consumerPeer is go-spiffe inside the test, as the other side of a program. Source also serves for tlsconfig.
type consumerPeer struct {
	w      *consumerWorld
	Source *workloadapi.X509Source
}

// peer gives the test itself an identity, by an entry with these flags. w.partner.peer is a federated peer.
func (w *consumerWorld) peer(name string, flags ...string) *consumerPeer {
	w.T.Helper()
	self, err := os.Executable()
	w.Must(err)
	w.entryOf(name, append(flags, "-s", "unix:path:"+self, "-s", "agent:kind:join_token"))
	pick := func(all []*x509svid.SVID) *x509svid.SVID {
		if i := slices.IndexFunc(all, func(s *x509svid.SVID) bool { return s.ID.String() == w.IDOf(name) }); i >= 0 {
			return all[i]
		}
		return nil
	}
	at := workloadapi.WithAddr(w.Node.Endpoint())
	w.Eventually("the SVID of "+name, func() error {
		all, err := workloadapi.FetchX509SVIDs(w.Ctx, at)
		if err == nil && pick(all) == nil {
			err = fmt.Errorf("it is not among %d", len(all))
		}
		return err
	})
	source, err := workloadapi.NewX509Source(w.Ctx, workloadapi.WithClientOptions(at),
		workloadapi.WithDefaultX509SVIDPicker(pick))
	w.Must(err)
	w.T.Cleanup(func() { source.Close() })
	return &consumerPeer{w, source}
}

// clientTLS accepts only the server with this SPIFFE ID.
func (p *consumerPeer) clientTLS(serverID string) *tls.Config {
	return tlsconfig.MTLSClientConfig(p.Source, p.Source, tlsconfig.AuthorizeID(spiffeid.RequireFromString(serverID)))
}

// get returns a load: one HTTPS request on a new connection, with a full handshake.
func (p *consumerPeer) get(address, serverID string) func() error {
	return httpLoad("https://"+address, p.clientTLS(serverID))
}

// serve answers HTTPS requests of any trusted client with the client's SPIFFE ID, and returns its address.
func (p *consumerPeer) serve() string {
	conf := tlsconfig.MTLSServerConfig(p.Source, p.Source, tlsconfig.AuthorizeAny())
	l, err := tls.Listen("tcp", harness.FreeAddress(p.w.T), conf)
	p.w.Must(err)
	return p.w.serveHTTP(l, func(r *http.Request) string { return r.TLS.PeerCertificates[0].URIs[0].String() })
}

func (w *consumerWorld) serveHTTP(l net.Listener, answer func(*http.Request) string) string {
	s := &http.Server{
		Handler:  http.HandlerFunc(func(out http.ResponseWriter, r *http.Request) { fmt.Fprint(out, answer(r)) }),
		ErrorLog: log.New(io.Discard, "", 0), // the client reports a failed handshake
	}
	s.SetKeepAlivesEnabled(false) // so that a proxy's every request is a handshake
	w.T.Cleanup(func() { s.Close() })
	go func() { _ = s.Serve(l) }()
	return l.Addr().String()
}

// httpLoad returns a load: one GET on a new connection, whose answer must be 200 and contain each of the texts.
func httpLoad(url string, conf *tls.Config, texts ...string) func() error {
	return loadBy(&http.Transport{TLSClientConfig: conf, DisableKeepAlives: true}, url, texts)
}

// socketLoad is httpLoad for a plaintext server on a Unix socket.
func socketLoad(socket, path string, texts ...string) func() error {
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", socket)
	}
	return loadBy(&http.Transport{DialContext: dial, DisableKeepAlives: true}, "http://localhost"+path, texts)
}

func loadBy(transport *http.Transport, url string, texts []string) func() error {
	client := &http.Client{Transport: transport, Timeout: 30 * time.Second}
	return func() error {
		res, err := client.Get(url)
		if err != nil {
			return err
		}
		defer res.Body.Close()
		body, err := io.ReadAll(res.Body)
		lacks := func(text string) bool { return !strings.Contains(string(body), text) }
		if err == nil && (res.StatusCode != http.StatusOK || slices.ContainsFunc(texts, lacks)) {
			err = fmt.Errorf("status %s: %.200q", res.Status, body)
		}
		return err
	}
}

// consumerLoads are requests by name. Each should make a new connection, or it shows nothing of a rotation.
type consumerLoads map[string]func() error

// rotateUnder waits until each load works. Then it repeats them side by side while the root is replaced, until the old
// one is revoked and each has run ten times more. One failed request fails the test.
func (w *consumerWorld) rotateUnder(loads consumerLoads) {
	w.T.Helper()
	w.underLoad(loads, func() error {
		_, err := w.Admin(w.Ctx, "bundle", "rotate", "--watch", "--timeout", "3m")
		return err
	})
}

// underLoad is rotateUnder with another way to rotate.
func (w *consumerWorld) underLoad(loads consumerLoads, rotate func() error) {
	w.T.Helper()
	for name, once := range loads {
		w.Eventually(name+" works before the rotation", once)
	}
	rotating, ended := context.WithCancel(w.Ctx)
	var wg sync.WaitGroup
	for name, once := range loads {
		wg.Go(func() {
			n := 0
			for after := 0; after < 10 && harness.Pause(w.Ctx, 50*time.Millisecond); n++ {
				if rotating.Err() != nil {
					after++
				}
				if err := once(); err != nil {
					w.T.Errorf("%s: request %d failed at %s: %v", name, n+1, time.Now().Format(time.StampMilli), err)
					return
				}
			}
			w.T.Logf("%s: %d requests, none failed", name, n)
		})
	}
	err := rotate()
	ended()
	wg.Wait()
	w.Must(err)
}

// refuses wants a request to fail with one of the reasons in its error, so that a program that is down does not pass.
func (w *consumerWorld) refuses(what string, once func() error, reasons ...string) {
	w.T.Helper()
	err := once()
	// In TLS 1.3 a client's write can meet the closed connection before its read meets the alert.
	for try := 0; try < 3 && err != nil && strings.Contains(err.Error(), "write: broken pipe"); try++ {
		err = once()
	}
	if err == nil || !slices.ContainsFunc(reasons, func(r string) bool { return strings.Contains(err.Error(), r) }) {
		w.T.Errorf("%s: got %v, want a refusal with one of %q", what, err, reasons)
	}
}

// consumerRecipes is a page of docs/consumers, with this machine's ports, folders and trust domains.
type consumerRecipes struct {
	w          *consumerWorld
	page, text string
	places     map[string]string // by what the page says
}

// recipes reads a page. Each place is a folder ("/etc/nginx"), which is made below a new one, or a port ("8443"), for
// which a free one is taken. The trust domains and the agent's socket, /run/countersign/agent.sock, are always
// replaced. Call it again for a second copy of a program.
func (w *consumerWorld) recipes(page string, places ...string) *consumerRecipes {
	w.T.Helper()
	root, err := os.MkdirTemp(w.Dir, "r")
	w.Must(err)
	w.Must(os.Chmod(root, 0o755))
	r := &consumerRecipes{w, page, harness.ManualPage(w.T, "consumers/"+page), map[string]string{
		pageDomain: w.TrustDomain, pagePartnerDomain: partnerDomain, "/run/countersign/agent.sock": w.Node.Socket,
		"k8s:cluster:main": "k8s:cluster:test",
	}}
	harness.DeclarePlaces(w.T, r.places)
	for _, place := range places {
		if !strings.HasPrefix(place, "/") {
			r.point(place, harness.FreeAddress(w.T))
			continue
		}
		r.places[place] = root + place
		w.Must(os.MkdirAll(root+place, 0o755))
	}
	return r
}

// point replaces a port of the page by that of an address where something listens already.
func (r *consumerRecipes) point(port, address string) {
	_, r.places[port], _ = strings.Cut(address, ":")
}

// address returns the loopback address of a port of the page.
func (r *consumerRecipes) address(port string) string { return "127.0.0.1:" + r.places[port] }

// here replaces the places in a text, such as a path. It replaces whole words, and the longest place first.
func (r *consumerRecipes) here(text string) string {
	var patterns []string
	for place := range r.places {
		pattern := regexp.QuoteMeta(place) + `\b`
		if !strings.HasPrefix(place, "/") {
			pattern = `\b` + pattern
		}
		patterns = append(patterns, pattern)
	}
	places := regexp.MustCompile(strings.Join(patterns, "|"))
	places.Longest()
	return places.ReplaceAllStringFunc(text, func(place string) string { return r.places[place] })
}

// blocks returns the fenced blocks of one language between a heading, given without its #, and the next heading.
func (r *consumerRecipes) blocks(heading, language string) (found []string) {
	r.w.T.Helper()
	var under, fence, block string
	for line := range strings.Lines(r.text) {
		switch isFence := strings.HasPrefix(line, "```"); {
		case fence == "" && isFence:
			fence, block = strings.TrimSpace(line), ""
		case isFence:
			if under == heading && fence == "```"+language {
				found = append(found, r.here(block))
			}
			fence = ""
		case fence != "":
			block += line
		case strings.HasPrefix(line, "#"):
			under = strings.TrimSpace(strings.TrimLeft(line, "#"))
		}
	}
	if len(found) == 0 {
		r.w.T.Fatalf("%s has no block of %s under %q", r.page, language, heading)
	}
	return found
}

// block returns the first of blocks.
func (r *consumerRecipes) block(heading, language string) string {
	r.w.T.Helper()
	return r.blocks(heading, language)[0]
}

// write puts text into a file that is named as on the page, and returns its real path.
func (r *consumerRecipes) write(path, text string) string {
	r.w.T.Helper()
	real := r.here(path)
	if !strings.HasPrefix(real, r.w.Dir+"/") {
		r.w.T.Fatalf("%s is in none of the folders that were given to recipes", path)
	}
	harness.WriteFile(r.w.T, real, []byte(text))
	return real
}
