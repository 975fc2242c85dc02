package probe

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	healthserver "google.golang.org/grpc/health"
	health "google.golang.org/grpc/health/grpc_health_v1"

	"countersign.io/countersign/mesh"
)

const secret = "s3cret"

var podIP = netip.MustParseAddr("127.0.0.1")

func portOf(l net.Listener) uint16 { return uint16(l.Addr().(*net.TCPAddr).Port) }

func serve(t *testing.T, start func(http.Handler) *httptest.Server, h http.HandlerFunc) uint16 {
	s := start(h)
	t.Cleanup(s.Close)
	return portOf(s.Listener)
}

// closedPort is the local port of a connection, so that nothing else can listen there.
func closedPort(t *testing.T, open uint16) uint16 {
	c, err := net.Dial("tcp", netip.AddrPortFrom(podIP, open).String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return uint16(c.LocalAddr().(*net.TCPAddr).Port)
}

// ask returns "STATUS body", or "broken".
func ask(t *testing.T, p mesh.Probe, method, path string) string {
	t.Helper()
	p.At = "/probe/a"
	h, err := Handler([]mesh.Probe{p}, podIP, nil)
	if err != nil {
		t.Fatal(err)
	}
	s := httptest.NewServer(h)
	defer s.Close()
	r, _ := http.NewRequest(method, s.URL+path, nil)
	r.Header.Set("Stranger", "yes")
	response, err := s.Client().Do(r)
	if err != nil {
		return "broken"
	}
	defer response.Body.Close()
	body, _ := io.ReadAll(response.Body)
	return fmt.Sprintf("%d %s", response.StatusCode, body)
}

func TestVerdicts(t *testing.T) {
	unlisted := serve(t, httptest.NewServer, func(http.ResponseWriter, *http.Request) {
		t.Error("a redirect to another port was followed")
	})
	program := func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/bad":
			w.WriteHeader(500)
		case "/moved":
			http.Redirect(w, r, "/bad", http.StatusFound)
		case "/loop":
			http.Redirect(w, r, "/loop?"+secret, http.StatusFound)
		case "/port":
			http.Redirect(w, r, fmt.Sprintf("http://%s:%d/", podIP, unlisted), http.StatusFound)
		case "/host":
			http.Redirect(w, r, "//"+strings.Replace(r.Host, "127.0.0.1", "localhost", 1)+"/bad", http.StatusFound)
		case "/cut":
			w.Header().Set("Content-Length", "100")
		}
		io.WriteString(w, secret)
	}
	plain, secure := serve(t, httptest.NewServer, program), serve(t, httptest.NewTLSServer, program)
	closed := closedPort(t, plain)

	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	rpc, states := grpc.NewServer(), healthserver.NewServer()
	states.SetServingStatus("down", health.HealthCheckResponse_NOT_SERVING)
	health.RegisterHealthServer(rpc, states)
	go rpc.Serve(l)
	defer rpc.Stop()

	const probe, hook = 20, 0
	for _, c := range []struct {
		kind    string
		port    uint16
		path    string
		timeout int32
		want    string
	}{
		{"http", plain, "", probe, "200 "},
		{"http", plain, "bad", probe, "503 the program answered with status 500"},
		{"http", plain, "/moved", probe, "status 500"},
		{"http", plain, "/loop", probe, "503 the connection"},
		{"http", plain, "/port", probe, "200 "},
		{"http", plain, "/host", probe, "200 "},
		{"http", plain, "/cut", probe, "503 the connection"},
		{"http", plain, "/%zz", probe, "200 "},
		{"http", closed, "/?" + secret, probe, "503 nothing listens"},
		{"https", secure, "/", probe, "200 "},
		{"https", secure, "/bad", probe, "status 500"},
		{"https", plain, "/", probe, "503 the connection"},
		{"tcp", plain, "", probe, "200 "},
		{"tcp", closed, "", probe, "503 nothing listens"},
		{"grpc", portOf(l), "", probe, "200 "},
		{"grpc", portOf(l), "down", probe, "503 the program's gRPC health is NOT_SERVING"},
		{"grpc", portOf(l), secret, probe, "NotFound"},
		{"grpc", closed, "", probe, "Unavailable"},
		{"http", plain, "/bad", hook, "200 "},
		{"https", plain, "/", hook, "200 "},
		{"http", closed, "/", hook, "broken"},
	} {
		got := ask(t, mesh.Probe{Kind: c.kind, Port: c.port, Path: c.path, Timeout: c.timeout}, "GET", "/probe/a")
		if !strings.Contains(got, c.want) || strings.Contains(got, secret) {
			t.Errorf("%+v: %q", c, got)
		}
	}
}

// The kubelet puts a status or its client's error into the event, and never a body.
func TestReasonsReachTheKubelet(t *testing.T) {
	open := serve(t, httptest.NewServer, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/" {
			http.Error(w, secret, http.StatusNotFound)
		}
	})
	for want, p := range map[string]mesh.Probe{
		"statuscode: 200":                    {Kind: "http", Port: open, Path: "/"},
		"statuscode: 404":                    {Kind: "http", Port: open, Path: "/" + secret},
		"FAILED/nothing-listens-on-the-port": {Kind: "tcp", Port: closedPort(t, open)},
		"program-does-not-speak-TLS":         {Kind: "https", Port: open, Path: "/" + secret},
		"failed-with-code-Unavailable":       {Kind: "grpc", Port: closedPort(t, open)},
	} {
		p.At, p.Timeout = "/probe/a", 20
		h, err := Handler([]mesh.Probe{p}, podIP, nil)
		if err != nil {
			t.Fatal(err)
		}
		s := httptest.NewServer(h)
		defer s.Close()
		r, _ := http.NewRequest(http.MethodGet, s.URL+p.At, nil)
		r.Header.Set("User-Agent", "kube-probe/1.30")
		response, err := s.Client().Do(r)
		event := fmt.Sprint(err)
		if err == nil {
			event = fmt.Sprint("statuscode: ", response.StatusCode)
			response.Body.Close()
		}
		if !strings.Contains(event, want) || strings.Contains(event, secret) {
			t.Errorf("%+v: the event says %q, want %q", p, event, want)
		}
	}
}

func TestWhatTheProgramReceives(t *testing.T) {
	seen := make(chan string, 10)
	port := serve(t, httptest.NewServer, func(_ http.ResponseWriter, r *http.Request) {
		host, _, _ := strings.Cut(r.Host, ":")
		seen <- fmt.Sprint(r.Method, " ", host, r.RequestURI, " ", r.Header)
	})
	for want, headers := range map[string][][]string{
		"GET 127.0.0.1/up?a=1 map[Accept:[*/*] Connection:[close] User-Agent:[" + probeAgent + "]]": nil,
		"GET web/up?a=1 map[Connection:[close] X:[1 2]]": {
			{"host", "web"}, {"Accept", ""}, {"User-Agent", ""}, {"x", "1"}, {"X", "2"},
		},
	} {
		p := mesh.Probe{Kind: "http", Port: port, Path: "/up?a=1", Headers: headers, Timeout: 20}
		if got := ask(t, p, "GET", "/probe/a?b=2") + <-seen; got != "200 "+want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
	for _, r := range [][2]string{
		{"POST", "/probe/a"}, {"GET", "/probe/"}, {"GET", "/probe/a/b"}, {"GET", "/probe/A"},
	} {
		if got := ask(t, mesh.Probe{Kind: "http", Port: port}, r[0], r[1]); got[:3] != "404" || len(seen) > 0 {
			t.Errorf("%s: %s", r, got)
		}
	}
}

func TestBadProbes(t *testing.T) {
	at, good := "/probe/"+secret, mesh.Probe{At: "/probe/" + secret, Kind: "tcp", Port: 1}
	for name, probes := range map[string][]mesh.Probe{
		"twice":   {good, good},
		"path":    {{At: "/" + secret, Kind: "tcp", Port: 1}},
		"kind":    {{At: at, Kind: "exec", Port: 1}},
		"port":    {{At: at, Kind: "tcp"}},
		"timeout": {{At: at, Kind: "tcp", Port: 1, Timeout: -1}},
		"header":  {{At: at, Kind: "http", Port: 1, Headers: [][]string{{secret}}}},
	} {
		if _, err := Handler(probes, podIP, nil); err == nil || strings.Contains(err.Error(), secret) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if _, err := Handler([]mesh.Probe{good}, netip.Addr{}, nil); err == nil {
		t.Error("a probe without the pod's address")
	}
	if _, err := Handler(nil, netip.Addr{}, nil); err != nil {
		t.Error(err)
	}
}

// call returns the status, or 0 for a broken connection.
func call(ctx context.Context, h http.Handler) (status int) {
	defer func() {
		if r := recover(); r != nil && r != http.ErrAbortHandler {
			panic(r)
		}
	}()
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequestWithContext(ctx, "GET", "/", nil))
	return w.Code
}

func TestCallersShareRuns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var runs atomic.Int32
		verdict := make(chan error)
		s := &shared{timeout: time.Minute, last: map[netip.Addr]*run{}}
		s.check = func(ctx context.Context, _ dialer) error {
			runs.Add(1)
			select {
			case err := <-verdict:
				return err
			case <-ctx.Done():
				return ctx.Err()
			}
		}
		gone, cancel := context.WithCancel(t.Context())
		cancel()
		if got := call(gone, s); got != 0 {
			t.Errorf("a caller that left got %d", got)
		}
		var wg sync.WaitGroup
		for range 50 {
			wg.Go(func() {
				if got := call(t.Context(), s); got != 200 {
					t.Errorf("a caller that stayed got %d", got)
				}
			})
		}
		synctest.Wait()
		verdict <- nil
		wg.Wait()
		if got := call(t.Context(), s); got != 200 || runs.Load() != 1 {
			t.Errorf("%d after %d runs", got, runs.Load())
		}
		time.Sleep(reuse)
		if got := call(t.Context(), s); got != 503 || runs.Load() != 2 {
			t.Errorf("a program that hangs: %d after %d runs", got, runs.Load())
		}
	})
}

// The program admits only the kubelet's address, so a result that was shared with a stranger would fail the pod.
func TestProgramSeesWhoProbes(t *testing.T) {
	const kubelet = "192.0.2.1"
	port := serve(t, httptest.NewServer, func(http.ResponseWriter, *http.Request) {})
	for _, p := range []mesh.Probe{{Kind: "http", Timeout: 60}, {Kind: "tcp", Timeout: 60}, {Kind: "http"}} {
		var seen sync.Map
		p.At, p.Port = "/probe/a", port
		h, err := Handler([]mesh.Probe{p}, podIP,
			func(_ context.Context, caller netip.Addr, to netip.AddrPort) (net.Conn, error) {
				if seen.Store(caller, true); caller.String() != kubelet && !isHook(p) {
					return nil, errors.New("not admitted")
				}
				return net.Dial("tcp", to.String())
			})
		if err != nil {
			t.Fatal(err)
		}
		from := func(addr string) int {
			w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, p.At, nil)
			r.RemoteAddr = net.JoinHostPort(addr, "4000")
			h.ServeHTTP(w, r)
			return w.Code
		}
		for i := range 20 {
			if stranger, own := from(fmt.Sprint("198.51.100.", i)), from(kubelet); own != 200 ||
				!isHook(p) && stranger != 503 {
				t.Errorf("%+v: a stranger got %d, and then the kubelet %d", p, stranger, own)
			}
		}
		callers := 0
		for range seen.Range {
			callers++
		}
		if _, ok := seen.Load(netip.MustParseAddr(kubelet)); !ok || !isHook(p) && callers != maxCallers+1 {
			t.Errorf("%+v: the program saw %d callers; the kubelet: %t", p, callers, ok)
		}
	}
}

func TestHookLastsAsLongAsItsCaller(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := &hook{turn: make(chan struct{}, 1), check: func(ctx context.Context, _ dialer) error {
			select {
			case <-time.After(time.Hour):
				return nil
			case <-ctx.Done():
				return errors.New("ended")
			}
		}}
		brief, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if first, second := call(brief, h), call(t.Context(), h); first != 0 || second != 200 {
			t.Errorf("%d, then %d", first, second)
		}
	})
}
