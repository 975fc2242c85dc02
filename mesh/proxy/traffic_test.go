package proxy

import (
	"bytes"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

func shadowed(r *identity.Intention) *identity.Intention {
	r.ID, r.Shadow = "shadow", true
	return r
}

func TestShadowEnforcesNothing(t *testing.T) {
	w := newWorld(t)
	wouldDeny := func(kind identity.TrafficKind, path string) {
		t.Helper()
		w.awaitFlow(func(f identity.Flow) bool {
			return f.Kind == kind && f.Path == path && !f.Denied && f.ShadowRule == "shadow" && f.ShadowDenied
		})
	}
	w.setRules(shadowed(allow(web)))
	w.wantRefusal(w.as(web))
	w.setRules(allow(web), shadowed(deny(web)))
	w.through(w.dialTLS(w.as(web)))
	wouldDeny(identity.TrafficConnection, "")

	w.setRules(allow(web), shadowed(deny(web, "/admin/*")))
	for path, text := range map[string]string{
		"/admin/one": request("POST /a", "content-length:  2") + "ab" + request("GET /admin/one") + "\x00rest",
		"":           "\x00\x00\x00\x08",
	} {
		client, program := w.dialTLS(w.as(web)), w.accepted()
		pass(t, program, client, "INFO")
		pass(t, client, program, text)
		wouldDeny(identity.TrafficRequest, path)
		pass(t, client, program, "after the parser has given up")
	}
	w.serveHTTP(describe)
	if got := textOf(must(w.http2Client().Get("https://db/admin/two"))); !strings.HasPrefix(got, "200") {
		t.Error(got)
	}
	wouldDeny(identity.TrafficRequest, "/admin/two")
	if s := w.statsOf(web); s.ShadowDenied != 4 || s.ShadowAllowed != 1 || s.DeniedRequests != 0 {
		t.Errorf("stats: %+v", s)
	}
}

// Seven requests are allowed, and the program fails three of them.
func TestResponsesAreReported(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "GET /orders"))
	w.serveHTTP(func(rw http.ResponseWriter, r *http.Request) {
		switch r.URL.RawQuery {
		case "fail":
			rw.WriteHeader(http.StatusServiceUnavailable)
		case "missing":
			rw.WriteHeader(http.StatusNotFound)
		case "abort":
			panic(http.ErrAbortHandler)
		}
	})
	var sum identity.Traffic
	take := func() {
		for _, count := range w.TakeTraffic() {
			if count.Kind == identity.TrafficRequest {
				sum.Add(&count)
			}
		}
	}
	client := w.http2Client()
	for _, query := range []string{"ok", "fail", "missing"} {
		w.ask(request("GET /orders?" + query))
		take()
		textOf(must(client.Get("https://db/orders?" + query)))
	}
	if _, err := client.Get("https://db/orders?abort"); err == nil {
		t.Error("the aborted request has a response")
	}
	w.ask(request("GET /admin"))
	if take(); sum.Count != 8 || sum.Responses.Total() != 7 || sum.Responses.Failed != 3 {
		t.Errorf("%+v", sum)
	}
}

func TestCrashedHTTP2ProgramCountsAsFailure(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "GET /orders"))
	s := &http.Server{Protocols: new(http.Protocols)}
	s.Protocols.SetUnencryptedHTTP2(true)
	s.Handler = http.HandlerFunc(func(http.ResponseWriter, *http.Request) { s.Close() })
	go s.Serve(w.program)
	defer s.Close()
	if _, err := w.http2Client().Get("https://db/orders"); err == nil {
		t.Fatal("there is a response")
	}
	if got := w.awaitFlow(func(f identity.Flow) bool { return f.Path == "/orders" }); got.Responses.Failed == 0 {
		t.Errorf("%+v", got)
	}
}

func FuzzReadRequests(f *testing.F) {
	h2 := bytes.NewBufferString(http2.ClientPreface)
	http2.NewFramer(h2, nil).WriteHeaders(http2.HeadersFrameParam{
		StreamID: 1, EndHeaders: true, BlockFragment: headerBlock(":method", "GET", ":path", "/a"),
	})
	f.Add(h2.Bytes())
	f.Add([]byte(request("POST http://a/b/7?_method=PUT", "Connection: a", "Transfer-Encoding: chunked") + "0\r\n\r\n"))
	f.Fuzz(func(t *testing.T, data []byte) {
		readRequests(bytes.NewReader(data), 1024, func(r *http.Request) {
			if r == nil {
				return
			}
			h := intention.Normalize(r, "")
			method, path := new(patterns).of(h.Method(), h.RawPath())
			if text := method + path; identity.Printable(text) != text || len(path) > maxPatternBytes+3 {
				t.Errorf("recorded as %q %q", method, path)
			}
		})
	})
}

func TestPathPatterns(t *testing.T) {
	var seen patterns
	for path, want := range map[string]string{
		"/": "/", "/v1/order-items/7/": "/v1/order-items/*/", "/a/../b": "*", "/a/b/c/d/e/f/g": "/a/b/c/d/e/f/**",
		"/grpc.health.v1.Health/Check":            "/grpc.health.v1.Health/Check",
		"/u/f47ac10b-58cc-4372-a567-0e02b2c3d479": "/u/*",
		"/u/ann@example.org/deadbeef/xKqPzRtWbN":  "/u/*/*/*",
	} {
		if _, got := seen.of("GET", path); got != want {
			t.Errorf("%s: got %s, want %s", path, got, want)
		}
	}
	for i := range 99 {
		seen.of("GET", fmt.Sprint("/page", i))
	}
	_, known := seen.of("GET", "/")
	if method, path := seen.of("GET", "/new"); method != "GET" || path != identity.Folded || known != "/" ||
		len(seen) != maxPatterns {
		t.Errorf("got %s %s and %s among %d", method, path, known, len(seen))
	}
}

func TestCountsAreFoldedNotDropped(t *testing.T) {
	w := newWorld(t)
	const n = 3 * maxFlows
	for i := range n {
		from := fmt.Sprint(web, i)
		f := identity.Flow{From: from, Rule: from, Method: "GET", Path: from, Denied: i%2 == 0}
		w.traffic.add(f, nil, time.Unix(int64(i), 0))
		w.rows.of(Service{Peer: from}).add(func(s *ServiceStats) { s.Connections++ })
	}
	receive(t, w.TrafficWake())
	all, sums := w.TakeTraffic(), map[bool]uint64{}
	for _, c := range all {
		sums[c.Denied] += c.Count
	}
	if len(all) != maxFlows+2 || sums[true] != n/2 || sums[false] != n/2 || len(w.TakeTraffic()) != 0 {
		t.Errorf("%d flows with %v", len(all), sums)
	}
	if len(w.Stats()) != maxRows+1 || w.statsOf(identity.Folded).Connections != n-maxRows {
		t.Errorf("%d rows", len(w.Stats()))
	}
}

func TestOpenConnectionsAreReported(t *testing.T) {
	w := newWorld(t)
	w.through(w.dialTLS(w.as(web)))
	w.reportOpen()
	for _, kind := range []identity.TrafficKind{identity.TrafficConnection, identity.TrafficOpen} {
		want := identity.Flow{Kind: kind, From: web, To: db, Port: portOf(w.program.Addr().String()), Rule: "allow"}
		if got := w.awaitFlow(func(f identity.Flow) bool { return f == want }); got.Count != 1 || got.Address != "" {
			t.Errorf("%+v", got)
		}
	}
}
