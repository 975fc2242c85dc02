package proxy

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"countersign.io/countersign/api/capability"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/capture"
	"countersign.io/countersign/mesh/gateway"
	"countersign.io/countersign/mesh/lookup"
	"countersign.io/countersign/mesh/proxy"
	"countersign.io/countersign/mesh/proxy/feed"
)

// fakeDirectory knows the answers that the test has set.
type fakeDirectory struct {
	meshv1.UnimplementedDirectoryServer
	answers, watchers sync.Map // by mesh.Key
}

func (d *fakeDirectory) Resolve(s meshv1.Directory_ResolveServer) error {
	if err := capability.CheckMeshProxy(s.Context()); err != nil {
		return err
	}
	return lookup.Serve(s, d, lookup.MaxPodKeys)
}

func (d *fakeDirectory) Watch(k mesh.Key, changed func()) func() {
	d.watchers.Store(k, changed)
	return func() {}
}

func (d *fakeDirectory) Answer(k mesh.Key) *meshv1.Answer {
	v, _ := d.answers.Load(k)
	a, _ := v.(*meshv1.Answer)
	return a
}

func (d *fakeDirectory) set(k mesh.Key, a *meshv1.Answer) {
	d.answers.Store(k, a)
	if changed, ok := d.watchers.Load(k); ok {
		changed.(func())()
	}
}

func destination(kind meshv1.Destination_Kind, via ...string) *meshv1.Answer {
	return &meshv1.Answer{About: &meshv1.Answer_Destination{Destination: &meshv1.Destination{Kind: kind, Via: via}}}
}

func meshFlags(port int) Mesh {
	return Mesh{Pod: fmt.Sprintf(`{"port":%d}`, port), Namespace: "shop", PodIP: "127.0.0.1"}
}

// newPodRig tries ports below those that the kernel hands out, until enough in a row are free.
func newPodRig(t *testing.T, metricsReaders ...string) *rig {
	r := &rig{
		t: t, socket: filepath.Join(t.TempDir(), "s"), svids: make(chan any), rules: make(chan any),
		directory: &fakeDirectory{},
	}
	c := Config{Endpoint: func() (string, error) { return "unix://" + r.socket, nil }, Log: quiet}
	var err error
	for range 20 {
		c.Mesh = meshFlags(0)
		c.Mesh.Pod = (&mesh.Pod{Port: 20000 + rand.N[uint16](10000), MetricsReaders: metricsReaders}).Encode()
		if r.Service, err = New(t.Context(), c); err == nil {
			t.Cleanup(r.Close)
			r.pod.network.setStrict = func(context.Context, bool) error { return nil }
			return r
		}
	}
	t.Fatal(err)
	return nil
}

// awaitPage asks as the kubelet does, until the page contains want.
func awaitPage(t *testing.T, address, path, want string) {
	t.Helper()
	for end := time.Now().Add(time.Minute); ; time.Sleep(5 * time.Millisecond) {
		got := request(address, path)()
		if strings.Contains("\n"+got, want) {
			return
		}
		if time.Now().After(end) {
			t.Fatalf("%s says %q, want %q", path, got, want)
		}
	}
}

func TestPodProxy(t *testing.T) {
	r, issue := newPodRig(t), authority()
	var redirected atomic.Bool
	r.pod.request = func(context.Context) (*capture.Queue, error) { return nil, errors.New("the agent is away") }
	r.pod.test = func(context.Context) error {
		if !redirected.Load() {
			return errors.New("refused")
		}
		return nil
	}
	r.pod.probes = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "probed") })
	done, probes := make(chan error, 1), fmt.Sprint("127.0.0.1:", r.pod.ProbePort())
	go func() { done <- r.Run(t.Context()) }()
	awaitPage(t, probes, "/ready", faultNoCapture)
	awaitPage(t, probes, "/probe/app/liveness", "probed")
	redirected.Store(true)
	awaitPage(t, probes, "/ready", feed.FaultAway)
	agent := r.startAgent(false)
	r.svids <- issue(dbID)
	r.rules <- &meshv1.RuleSet{Revoked: &meshv1.Revoked{}}
	r.rules <- wireSet("allow")
	awaitPage(t, probes, "/ready", faultNoMode)
	r.directory.set(mesh.Key{Namespace: "shop"}, &meshv1.Answer{
		About: &meshv1.Answer_Namespace{Namespace: &meshv1.Namespace{Ranges: []string{"10.0.0.0/16"}}},
	})
	awaitPage(t, probes, "/ready", "\nready\n")

	known := netip.MustParseAddrPort("10.0.0.1:80")
	r.directory.set(mesh.Key{Dialled: known}, destination(meshv1.Destination_KIND_MESH))
	first := must(r.pod.directory.Dialled(t.Context(), known, nil))
	beyond := must(r.pod.directory.Dialled(t.Context(), netip.MustParseAddrPort("10.2.0.1:80"), nil))
	if beyond.Kind != proxy.KindOutside {
		t.Errorf("beyond the cluster's ranges: %+v", beyond)
	}
	// A strict pod asks whether an address beyond the ranges is the endpoint of a Service.
	endpoint, answer := netip.MustParseAddrPort("192.0.2.1:6443"), destination(meshv1.Destination_KIND_OUTSIDE)
	answer.GetDestination().EndpointOf = []*meshv1.OutsideService{{Name: "kubernetes.default", Port: 443}}
	r.directory.set(mesh.Key{Dialled: endpoint}, answer)
	if got := must(r.pod.directory.Dialled(t.Context(), endpoint, nil)); got != beyond {
		t.Errorf("a permissive pod asked: %+v", got)
	}
	told := make(chan bool, 1)
	r.pod.network.mu.Lock()
	r.pod.network.setStrict = func(_ context.Context, strict bool) error { told <- strict; return nil }
	r.pod.network.mu.Unlock()
	r.directory.set(mesh.Key{Namespace: "shop"}, &meshv1.Answer{
		About: &meshv1.Answer_Namespace{Namespace: &meshv1.Namespace{Strict: true, Ranges: []string{"10.0.0.0/16"}}},
	})
	if !<-told {
		t.Error("the pod's rules were not told of strict mode")
	}
	must(r.pod.directory.Dialled(t.Context(), endpoint, beyond)) // waits for the answer, however slow the machine is
	if got := must(r.pod.directory.Dialled(t.Context(), endpoint, nil)); len(got.EndpointOf[443]) != 1 {
		t.Errorf("a strict pod got %+v", got)
	}
	agent.Stop()
	awaitPage(t, probes, "/ready", "degraded: the mesh's service discovery")
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for to, want := range map[string]*proxy.Destination{
		"10.0.0.1:80": first, "10.0.0.2:80": nil, "10.1.0.1:80": beyond,
	} {
		got, err := r.pod.directory.Dialled(ended, netip.MustParseAddrPort(to), nil)
		if got != want || (err != nil) != (want == nil) {
			t.Errorf("%s without the agent: %+v, %v", to, got, err)
		}
	}
	if got, err := r.pod.directory.Dialled(ended, known, first); err == nil {
		t.Errorf("there is no newer answer, but got %+v", got)
	}

	r.startAgent(false)
	r.svids <- issue(webID)
	if err := <-done; err == nil || !strings.Contains(err.Error(), "identity has changed") {
		t.Errorf("under another name: %v", err)
	}
}

// A scraper speaks plain HTTP, and the proxy of its own pod adds mutual TLS.
func TestPodMetricsAreForReaders(t *testing.T) {
	db, issue := newPodRig(t, webID), authority()
	db.pod.request = func(context.Context) (*capture.Queue, error) { return nil, nil }
	db.pod.test = func(context.Context) error { return nil }
	db.run(true)
	db.svids <- issue(dbID)
	db.client.Await(t.Context(), func(st *feed.State) bool { return !st.ID.IsZero() })
	for id, want := range map[string]bool{webID: true, dbID: false, "": false} {
		address := fmt.Sprint("127.0.0.1:", db.pod.MetricsPort())
		if id != "" {
			r := newRig(t, Config{AnyUser: true, Outbound: []string{"127.0.0.1:0=" + address + "," + dbID}})
			r.run(true)
			r.svids <- issue(id)
			if err := r.awaitReady(t.Context(), time.Minute); err != nil {
				t.Fatal(err)
			}
			address = r.bound(0)
		}
		res, err := http.Get("http://" + address + "/metrics")
		if err == nil {
			res.Body.Close()
		}
		if got := err == nil && res.StatusCode == http.StatusOK; got != want {
			t.Errorf("as %q: %v, %v", id, res, err)
		}
	}
}

func TestMeshFlags(t *testing.T) {
	for want, change := range map[string]func(*Config){
		"--mesh cannot be": func(c *Config) { c.Inbound = []string{"127.0.0.1:0=127.0.0.1:1"} },
		"mesh settings":    func(c *Config) { c.Mesh.Pod = "{" },
		"1024 and 65533":   func(c *Config) { c.Mesh.Pod = `{"port":65535}` },
		mesh.EnvNamespace:  func(c *Config) { c.Mesh.Namespace = "" },
		mesh.EnvPodIP:      func(c *Config) { c.Mesh.PodIP = "$(POD_IP)" },
	} {
		c := Config{Mesh: meshFlags(mesh.DefaultPort), Log: quiet}
		change(&c)
		if _, err := New(t.Context(), c); !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}

func TestPortConflict(t *testing.T) {
	taken := int(newPodRig(t).pod.Port)
	for port := taken - 2; port <= taken; port++ {
		_, err := New(t.Context(), Config{Mesh: meshFlags(port), Log: quiet})
		if err == nil || !strings.Contains(err.Error(), mesh.AnnotationProxyPort) {
			t.Errorf("port %d: %v", port, err)
		}
	}
}

func TestGateway(t *testing.T) {
	r := &rig{t: t, socket: filepath.Join(t.TempDir(), "s"), directory: &fakeDirectory{}}
	c := GatewayConfig{
		Listen: "127.0.0.1:0", Health: "127.0.0.1:0", Log: quiet,
		Endpoint: func() (string, error) { return "unix://" + r.socket, nil },
	}
	g, done := must(NewGateway(c)), make(chan error)
	go func() { done <- g.Run(t.Context()) }()
	t.Cleanup(func() {
		if err := <-done; err != nil {
			t.Error(err)
		}
		g.Close()
	})
	awaitPage(t, g.health.Addr().String(), "/ready", "first service discovery response")
	r.startAgent(false)
	r.directory.set(mesh.Key{Export: readyName}, destination(meshv1.Destination_KIND_REFUSED))
	awaitPage(t, g.health.Addr().String(), "/metrics", gatewayPrefix+"ready 1")
	for number := range meshv1.Destination_Kind_name {
		kind, name := meshv1.Destination_Kind(number), fmt.Sprintf("80.db%d.shop.%s", number, mesh.ServerName)
		r.directory.set(mesh.Key{Export: name}, destination(kind, "10.0.0.1:80"))
		via, err := g.route(t.Context(), name)
		if (len(via) == 1 && err == nil) != (kind == meshv1.Destination_KIND_MESH) ||
			errors.Is(err, gateway.ErrPaused) {
			t.Errorf("%v: %v, %v", kind, via, err)
		}
	}
	paused, name := destination(meshv1.Destination_KIND_REFUSED), "80.rolling.shop."+mesh.ServerName
	paused.GetDestination().Paused = true
	r.directory.set(mesh.Key{Export: name}, paused)
	if _, err := g.route(t.Context(), name); !errors.Is(err, gateway.ErrPaused) {
		t.Errorf("a paused export: %v", err)
	}

	c.Listen = g.listen.Addr().(*net.TCPAddr).String()
	if _, err := NewGateway(c); err == nil || !strings.Contains(err.Error(), "--listen") {
		t.Errorf("a port that is taken: %v", err)
	}
	c.Listen = "unix:" + r.socket
	if _, err := NewGateway(c); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("a socket: %v", err)
	}
}
