package proxy

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil/promlint"
	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/proxy/feed"
)

// wireSet has one rule for each action, from the whole trust domain to db.
func wireSet(actions ...string) *meshv1.RuleSet {
	s := &meshv1.RuleSet{SpiffeId: dbID, Revision: 1, ValidUntil: api.TimeToWire(time.Now().Add(time.Hour))}
	for _, a := range actions {
		s.Rules = append(s.Rules, &meshv1.Intention{Id: a, From: "spiffe://example.org/*", To: dbID, Action: a})
	}
	return s
}

// authority returns a function that issues SVIDs.
func authority() func(ids ...string) *workload.X509SVIDResponse {
	key, ends := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)), time.Now().Add(time.Hour)
	root := &x509.Certificate{NotAfter: ends, IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign}
	root.Subject.CommonName = "root"
	root = must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, root, root, key.Public(), key))))
	return func(ids ...string) *workload.X509SVIDResponse {
		res := &workload.X509SVIDResponse{FederatedBundles: map[string][]byte{"spiffe://damaged.test": {1}}}
		for _, id := range ids {
			leaf := &x509.Certificate{
				NotAfter: ends, KeyUsage: x509.KeyUsageDigitalSignature, URIs: []*url.URL{must(url.Parse(id))},
			}
			res.Svids = append(res.Svids, &workload.X509SVID{
				SpiffeId: id, Bundle: root.Raw, X509SvidKey: must(x509.MarshalPKCS8PrivateKey(key)),
				X509Svid: must(x509.CreateCertificate(rand.Reader, leaf, root, key.Public(), key)),
			})
		}
		return res
	}
}

// rig is a running Service and its agent, which sends what the test puts into svids and rules: messages or errors.
type rig struct {
	workload.UnimplementedSpiffeWorkloadAPIServer
	meshv1.UnimplementedMeshServer
	*Service
	t            *testing.T
	socket       string
	svids, rules chan any
	directory    *fakeDirectory // nil: the agent has none
}

func newRig(t *testing.T, c Config) *rig {
	r := &rig{t: t, socket: filepath.Join(t.TempDir(), "s"), svids: make(chan any), rules: make(chan any)}
	c.Endpoint = func() (string, error) { return "unix://" + r.socket, nil }
	c.Log, c.Limits.Drain = quiet, -1
	r.Service = must(New(t.Context(), c))
	return r
}

// run starts the service. An old agent has no rules.
func (r *rig) run(oldAgent bool) (agent *grpc.Server) {
	done := make(chan error)
	go func() { done <- r.Run(r.t.Context()) }()
	r.expect(feed.FaultAway, false)
	agent = r.startAgent(oldAgent)
	r.t.Cleanup(func() {
		if err := <-done; err != nil {
			r.t.Error(err)
		}
		r.Close()
	})
	return agent
}

func (r *rig) startAgent(old bool) *grpc.Server {
	g := grpc.NewServer(grpc.WaitForHandlers(true))
	workload.RegisterSpiffeWorkloadAPIServer(g, r)
	if !old {
		meshv1.RegisterMeshServer(g, r)
	}
	if r.directory != nil {
		meshv1.RegisterDirectoryServer(g, r.directory)
	}
	go g.Serve(must(net.Listen("unix", r.socket)))
	r.t.Cleanup(g.Stop)
	return g
}

func relay(from chan any, to grpc.ServerStream) error {
	for {
		select {
		case m := <-from:
			if err, ok := m.(error); ok {
				return err
			}
			_ = to.SendMsg(m)
		case <-to.Context().Done():
			return nil
		}
	}
}

func (r *rig) FetchX509SVID(_ *workload.X509SVIDRequest, s workload.SpiffeWorkloadAPI_FetchX509SVIDServer) error {
	return relay(r.svids, s)
}

func (r *rig) WatchRules(req *meshv1.WatchRulesRequest, s meshv1.Mesh_WatchRulesServer) error {
	if !req.TakesRevocations || !req.ReadsStamps {
		r.t.Errorf("got the request %v, want the flags without which an agent sends no revocations", req)
	}
	return relay(r.rules, s)
}

func (r *rig) Report(context.Context, *meshv1.ReportRequest) (*meshv1.ReportResponse, error) {
	return &meshv1.ReportResponse{}, nil
}

// expect waits for a fault, or for none, and then checks whether the proxy is ready.
func (r *rig) expect(reason string, ready bool) {
	r.t.Helper()
	ctx, cancel := context.WithTimeout(r.t.Context(), time.Minute)
	defer cancel()
	if !r.client.Await(ctx, func(*feed.State) bool { return r.fault().Reason == reason }) ||
		(r.ready() == nil) != ready {
		r.t.Fatalf("fault %q, want %q; ready: %v", r.fault(), reason, r.ready())
	}
}

// bound returns the address of the i-th listener: the routes, then health, then metrics.
func (r *rig) bound(i int) string {
	var all []string
	for _, c := range r.closers {
		if l, ok := c.(net.Listener); ok {
			all = append(all, l.Addr().String())
		}
	}
	return all[i]
}

// program starts a web server, and returns an inbound route to it.
func program(t *testing.T) []string {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "hello") }))
	t.Cleanup(s.Close)
	return []string{"127.0.0.1:0=" + s.Listener.Addr().String() + ",xfcc"}
}

// request sends a GET now, and returns a function that reads the answer's body.
func request(address, path string) func() string {
	c, err := net.Dial("tcp", address)
	if errors.Is(err, syscall.ECONNRESET) { // the proxy's refusal can arrive before Dial returns
		return func() string { return "" }
	}
	c = must(c, err)
	fmt.Fprintf(c, "GET %s HTTP/1.0\r\nHost: x\r\n\r\n", path)
	return func() string {
		defer c.Close()
		answer, _ := io.ReadAll(c)
		_, body, _ := strings.Cut(string(answer), "\r\n\r\n")
		return body
	}
}

func TestClient(t *testing.T) {
	issue, denied := authority(), status.Error(codes.PermissionDenied, "no")
	r := newRig(t, Config{Inbound: program(t)})
	agent := r.run(false)
	r.svids <- issue(dbID, webID)
	r.expect(feed.FaultRulesDue, false)
	r.rules <- wireSet("allow")
	r.expect("", true)

	r.rules <- &meshv1.RuleSet{More: true, Rules: wireSet("deny").Rules}
	agent.Stop()
	r.expect(feed.FaultAway, true)
	r.client.Await(t.Context(), func(s *feed.State) bool { return s.Identity.Reason != "" && s.Rules.Reason != "" })
	r.startAgent(false)
	r.svids <- issue(webID, dbID)
	r.rules <- wireSet("allow")
	r.expect("", true)
	if s := r.client.State(); s.ID.String() != dbID || s.RuleCount != 1 {
		t.Errorf("after the agent's restart: %+v", s)
	}

	for reason, answer := range map[string]any{feed.FaultOtherID: issue(webID), feed.FaultNoIdentity: denied} {
		r.svids <- answer
		r.expect(reason, false)
		if err := r.awaitReady(t.Context(), 0); !errors.Is(err, identity.ErrDenied) {
			t.Error(err)
		}
		r.svids <- issue(dbID)
		r.expect("", true)
	}
	r.rules <- denied
	r.expect(feed.FaultNoRules, false)
	r.rules <- wireSet("allow")
	r.expect("", true)
	r.rules <- &meshv1.RuleSet{SpiffeId: dbID, Revision: 1}
	r.expect(feed.FaultNoRoom, false)
	r.rules <- wireSet("allow")
	r.expect("", true)
	r.rules <- wireSet("allow", "quarantine")
	r.expect(feed.FaultBadRules, false)
}

func TestAgentThatLostItsState(t *testing.T) {
	r, deny := newRig(t, Config{Inbound: program(t)}), wireSet("allow", "deny")
	deny.Revision++
	r.run(false)
	r.svids <- authority()(dbID)
	r.rules <- deny
	r.rules <- status.Error(codes.Unavailable, "restarting")
	r.rules <- wireSet("allow")
	r.expect(feed.FaultOlderRules, true)
}

func TestOldAgent(t *testing.T) {
	r := newRig(t, Config{Inbound: program(t)})
	r.run(true)
	r.svids <- authority()(dbID)
	r.expect(feed.FaultOldAgent, false)
}

func TestOutboundWaitsForRevoked(t *testing.T) {
	issue, db := authority(), newRig(t, Config{Inbound: program(t)})
	db.run(false)
	db.svids <- issue(dbID)
	db.rules <- wireSet("allow")
	web := newRig(t, Config{AnyUser: true, Outbound: []string{"127.0.0.1:0=" + db.bound(0) + "," + dbID}})
	web.run(false)
	web.svids <- issue(webID)
	web.expect("", false)
	if got := request(web.bound(0), "/")(); got != "" { // the answer comes after startGrace
		t.Errorf("without the list, a client got %q", got)
	}
	web.rules <- &meshv1.RuleSet{Revoked: &meshv1.Revoked{}}
	if err := web.awaitReady(t.Context(), time.Minute); err != nil || request(web.bound(0), "/")() != "hello" {
		t.Errorf("with the list, a client is refused: %v", err)
	}
}

// A client that comes before the rules is served, and shows in the metrics. The callers' agents are old ones.
func TestFirstCallAndMetrics(t *testing.T) {
	issue := authority()
	db := newRig(t, Config{
		Inbound:    program(t),
		Monitoring: Monitoring{Health: "127.0.0.1:0", Metrics: "127.0.0.1:0", Readers: []string{webID}},
	})
	caller := func(id, target string) string {
		r := newRig(t, Config{ID: id, SameUser: true, Outbound: []string{"127.0.0.1:0=" + target + "," + dbID}})
		r.run(true)
		r.svids <- issue(dbID, webID)
		if err := r.awaitReady(t.Context(), time.Minute); err != nil {
			t.Fatal(err)
		}
		return r.bound(0)
	}
	early := request(caller(webID, db.bound(0)), "/")
	db.run(false)
	db.svids <- issue(dbID)
	db.expect(feed.FaultRulesDue, false)
	db.rules <- wireSet("allow")
	if got := early(); got != "hello" {
		t.Fatalf("the first client got %q", got)
	}

	plain, named := request(db.bound(1), "/metrics")(), request(caller(webID, db.bound(2)), "/metrics")()
	for page, want := range map[string]string{
		plain: `(?s)proxy_connections_total{direction="inbound"} 1\n.*proxy_requests_total{class="2xx"} 1\n`,
		named: latencyName + `_count{direction="inbound",from="` + webID + `",port="\d+",to="` + dbID + `"} 1\n`,
	} {
		if problems := must(promlint.New(strings.NewReader(page)).Lint()); len(problems) > 0 ||
			!regexp.MustCompile(want).MatchString(page) {
			t.Errorf("%v; want %s in:\n%s", problems, want, page)
		}
	}
	stranger := request(caller(dbID, db.bound(2)), "/metrics")() + request(db.bound(2), "/metrics")()
	db.svids <- issue(webID)
	db.expect(feed.FaultOtherID, false)
	if open := plain + stranger + request(db.bound(1), "/ready")(); strings.Contains(open, "example.org") {
		t.Errorf("anybody can read a name:\n%s", open)
	}
}
