package sdk_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/sdk"
)

func clientTLS(t *testing.T, id, serverID string) *tls.Config {
	me, stop := connect(id, sdk.Config{ClientOnly: true})
	t.Cleanup(stop)
	return me.ClientTLS(serverID)
}

func httpClient(conf *tls.Config, http2 bool) *http.Client {
	return &http.Client{Transport: &http.Transport{TLSClientConfig: conf, ForceAttemptHTTP2: http2}}
}

// serve answers with the caller's ID. At /stream, it then ignores its context until the test ends.
func serve(t *testing.T, me *sdk.Workload) string {
	l := must(net.Listen("tcp", "127.0.0.1:0"))
	s := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, sdk.PeerID(r.Context()), r.Header.Get("X-Forwarded-Client-Cert"))
		if r.URL.Path == "/stream" {
			w.(http.Flusher).Flush()
			<-t.Context().Done()
		}
	})}
	t.Cleanup(func() { s.Close() })
	go me.Serve(s, l)
	return "https://" + l.Addr().String()
}

func get(c *http.Client, url string, header ...string) string {
	req := must(http.NewRequest("GET", url, nil))
	if header != nil {
		req.Header.Set(header[0], header[1])
	}
	res, err := c.Do(req)
	if err != nil {
		return "failed: " + err.Error()
	}
	defer res.Body.Close()
	return fmt.Sprint(res.StatusCode, " ", string(must(io.ReadAll(res.Body))))
}

func expect(t *testing.T, what, got, want string) {
	t.Helper()
	if !strings.HasPrefix(got, want) {
		t.Errorf("%s: got %q, want %q", what, got, want)
	}
}

func TestAgentWithOnlyTheStandardAPI(t *testing.T) {
	a := startAgent()
	defer a.stop()
	for want, c := range map[string]sdk.Config{
		"not support intentions": {Socket: a.socket},
		"reading Config.Accept":  {Socket: a.socket, AcceptWithoutIntentions: []string{"web"}},
		"reading Config.ID":      {Socket: a.socket, ID: "web"},
		"SPIFFE_ENDPOINT_SOCKET": {Socket: "agent.sock"},
	} {
		c.Log = quiet
		if _, err := sdk.Connect(t.Context(), c); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	me, stop := connect(apiID, sdk.Config{AcceptWithoutIntentions: []string{webID}})
	defer stop()
	url, web := serve(t, me), httpClient(clientTLS(t, webID, apiID), true)
	expect(t, "a listed caller", get(web, url), "200 "+webID)
	expect(t, "another", get(httpClient(clientTLS(t, otherID, apiID), true), url), "failed")
	if got := get(httpClient(clientTLS(t, webID, otherID), true), url); !strings.Contains(got, "presented the") {
		t.Errorf("the wrong server: %s", got)
	}
	client, stop := connect(apiID, sdk.Config{ClientOnly: true})
	defer stop()
	expect(t, "a server that is ClientOnly", get(web, serve(t, client)), "failed")

	l := must(tls.Listen("tcp", "127.0.0.1:0", me.ServerTLS(otherID)))
	s := &http.Server{Handler: http.NotFoundHandler(), ErrorLog: log.New(io.Discard, "", 0)}
	defer s.Close()
	go s.Serve(l)
	url = "https://" + l.Addr().String()
	expect(t, "ServerTLS", get(httpClient(clientTLS(t, otherID, apiID), false), url), "404")
	expect(t, "ServerTLS and another caller", get(web, url), "failed")
}

func TestTheListNeverStandsIn(t *testing.T) {
	silent, away := startAgent(&meshService{}), startAgent()
	defer silent.stop()
	away.stop()
	for _, a := range []*agent{silent, away} {
		ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
		defer cancel()
		c := sdk.Config{Socket: a.socket, AcceptWithoutIntentions: []string{webID}, Log: quiet}
		if _, err := sdk.Connect(ctx, c); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v", err)
		}
	}
}

// ruleSet allows web everything but these requests.
func ruleSet(denied ...*meshv1.HTTPMatch) *meshv1.RuleSet {
	s := &meshv1.RuleSet{SpiffeId: apiID, ValidUntil: api.TimeToWire(time.Now().Add(time.Hour))}
	s.Rules = []*meshv1.Intention{{Id: "a", From: webID, To: apiID, Action: "allow"}}
	if denied != nil {
		s.Rules = append(s.Rules, &meshv1.Intention{Id: "d", From: webID, To: apiID, Action: "deny", Http: denied})
	}
	return s
}

// withRules also lists a caller, which must count for nothing.
func withRules(t *testing.T, first *meshv1.RuleSet) (*sdk.Workload, chan<- *meshv1.RuleSet) {
	m := &meshService{sets: make(chan *meshv1.RuleSet, 1)}
	m.sets <- first
	a := startAgent(m)
	t.Cleanup(a.stop)
	me := must(sdk.Connect(t.Context(),
		sdk.Config{Socket: a.socket, AcceptWithoutIntentions: []string{otherID}, Log: quiet}))
	t.Cleanup(func() { me.Close() })
	return me, m.sets
}

func TestHTTPIntentions(t *testing.T) {
	for _, http2 := range []bool{false, true} {
		me, _ := withRules(t, ruleSet(&meshv1.HTTPMatch{Path: "/admin/*"}))
		url, conf := serve(t, me), clientTLS(t, webID, apiID)
		conf.ClientSessionCache = tls.NewLRUClientSessionCache(1)
		web := httpClient(conf, http2)
		if got := get(web, url, "X-Forwarded-Client-Cert", "x"); got != "200 "+webID {
			t.Errorf("an allowed request: %s", got)
		}
		for _, path := range []string{"/admin/x", "/Admin/x", "/a/../admin/x", "/%61dmin/x"} {
			expect(t, path, get(web, url+path), "403")
		}
		expect(t, "a prefix in a header", get(web, url+"/x/admin/x", "X-Script-Name", "/x"), "403")
		expect(t, "a path in a header", get(web, url, "X-Original-Url", "/admin/x"), "403")
		expect(t, "the listed caller", get(httpClient(clientTLS(t, otherID, apiID), http2), url), "failed")

		for i, change := range []*meshv1.RuleSet{
			ruleSet(&meshv1.HTTPMatch{Path: "/stream"}), {Revoked: &meshv1.Revoked{Ids: []string{"01"}}},
		} {
			me, sets := withRules(t, ruleSet())
			url = serve(t, me)
			expect(t, "the first request", get(web, url), "200")
			web.CloseIdleConnections()
			open := must(web.Get(url + "/stream"))
			if !open.TLS.DidResume || (open.ProtoMajor == 2) != http2 {
				t.Errorf("resumed: %v, %s", open.TLS.DidResume, open.Proto)
			}
			sets <- change
			if _, err := io.ReadAll(open.Body); err == nil {
				t.Error("a stream that was cut looks whole")
			}
			expect(t, "after the cut", get(web, url), []string{"200", "failed"}[i])
		}
	}
}

func TestMiddlewareFailsClosed(t *testing.T) {
	me, _ := withRules(t, ruleSet(&meshv1.HTTPMatch{Path: "/admin/*"}))
	s := &http.Server{}
	defer s.Close()
	guard, secured, err := me.Middleware(s, must(net.Listen("tcp", "127.0.0.1:0")))
	if err != nil {
		t.Fatal(err)
	}
	s.Handler = guard(http.NotFoundHandler())
	plain, other := must(net.Listen("tcp", "127.0.0.1:0")), must(tls.Listen("tcp", "127.0.0.1:0", me.ServerTLS(webID)))
	for _, l := range []net.Listener{secured, plain, other} {
		go s.Serve(l)
	}
	url, web := "https://"+secured.Addr().String(), httpClient(clientTLS(t, webID, apiID), true)
	expect(t, "an allowed request", get(web, url), "404")
	expect(t, "a denied request", get(web, url+"/admin/x"), "403")
	expect(t, "a caller without a rule", get(httpClient(clientTLS(t, otherID, apiID), true), url), "failed")
	expect(t, "a plain listener", get(web, "http://"+plain.Addr().String()), "403")
	expect(t, "another TLS listener", get(web, "https://"+other.Addr().String()), "403")
}

func TestCutReachesWhatTheGuardCannotSee(t *testing.T) {
	for _, http2 := range []bool{false, true} {
		me, sets := withRules(t, ruleSet())
		s, returned := &http.Server{}, make(chan struct{})
		defer s.Close()
		guard, secured, _ := me.Middleware(s, must(net.Listen("tcp", "127.0.0.1:0")))
		s.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			guard(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
				if http2 { // a stream whose writer is hidden
					w.(http.Flusher).Flush()
					close(returned)
					<-t.Context().Done()
					return
				}
				c, _, _ := w.(http.Hijacker).Hijack() // a connection that outlives its handler
				t.Cleanup(func() { c.Close() })
				io.WriteString(c, "HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n")
			})).ServeHTTP(struct{ http.ResponseWriter }{w}, r)
			if !http2 {
				close(returned)
			}
		})
		go s.Serve(secured)
		open := must(httpClient(clientTLS(t, webID, apiID), http2).Get("https://" + secured.Addr().String() + "/open"))
		<-returned
		sets <- ruleSet(&meshv1.HTTPMatch{Path: "/open"})
		if _, err := io.ReadAll(open.Body); err == nil {
			t.Error("an answer that was cut looks whole")
		}
	}
}

func TestGRPCIntentions(t *testing.T) {
	me, sets := withRules(t, ruleSet(&meshv1.HTTPMatch{Headers: []*meshv1.Header{{Name: "x-role", Value: "root"}}}))
	waitForMore := func(_ any, s grpc.ServerStream) error {
		_ = s.SendHeader(metadata.Pairs("caller", sdk.PeerID(s.Context())))
		return s.RecvMsg(&meshv1.Header{})
	}
	s := grpc.NewServer(append(me.GRPCOptions(), grpc.UnknownServiceHandler(waitForMore))...)
	grpc_health_v1.RegisterHealthServer(s, grpc_health_v1.UnimplementedHealthServer{})
	defer s.Stop()
	l := must(net.Listen("tcp", "127.0.0.1:0"))
	go s.Serve(l)
	creds := credentials.NewTLS(clientTLS(t, webID, apiID))
	conn := must(grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(creds)))
	defer conn.Close()
	check := func(role string, want codes.Code) {
		t.Helper()
		ctx := metadata.AppendToOutgoingContext(t.Context(), "x-role", role)
		if _, err := grpc_health_v1.NewHealthClient(conn).Check(ctx, nil); status.Code(err) != want {
			t.Errorf("%s: got %v, want %v", role, err, want)
		}
	}
	check("guest", codes.Unimplemented) // the handler's answer
	check("root", codes.PermissionDenied)
	both := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	open := must(conn.NewStream(t.Context(), both, "/shop.Chat/Talk"))
	expect(t, "the caller", fmt.Sprint(must(open.Header())["caller"]), "["+webID)
	sets <- ruleSet(&meshv1.HTTPMatch{Method: "POST", Path: "/shop.Chat/*"})
	for _, stream := range []func() grpc.ClientStream{
		func() grpc.ClientStream { return open },
		func() grpc.ClientStream { return must(conn.NewStream(t.Context(), both, "/shop.Chat/Talk")) },
	} {
		if err := stream().RecvMsg(&meshv1.Header{}); status.Code(err) != codes.PermissionDenied {
			t.Errorf("a denied stream: %v", err)
		}
	}
	check("root", codes.Unimplemented)

	// Some clients of a Unix socket send its path as the authority, which makes no method ambiguous.
	conn = must(grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(creds), grpc.WithAuthority("/run/a")))
	defer conn.Close()
	check("root", codes.Unimplemented)
}
