package proxy

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

const okAnswer = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"

// request returns the head of a request, such as "GET /".
func request(line string, headers ...string) string {
	return strings.Join(append([]string{line + " HTTP/1.1", "Host: db"}, headers...), "\r\n") + "\r\n\r\n"
}

func (w *world) serveHTTP(handler http.HandlerFunc) {
	s := &http.Server{Handler: handler, Protocols: new(http.Protocols)}
	s.Protocols.SetHTTP1(true)
	s.Protocols.SetUnencryptedHTTP2(true)
	go s.Serve(w.program)
	w.t.Cleanup(func() { s.Close() })
}

// describe answers with all that the program has received.
func describe(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	fmt.Fprint(w, r.Method, " ", r.RequestURI, " ", r.Host, " ", r.Header, " ", r.Trailer, " ", string(body))
}

func readHead(t *testing.T, c io.Reader) *http.Response {
	t.Helper()
	answer, err := http.ReadResponse(bufio.NewReader(c), nil)
	if err != nil {
		t.Fatal(err)
	}
	return answer
}

// ask sends text on a new connection, and returns the status and body of the first answer.
func (w *world) ask(text string) string {
	w.t.Helper()
	c := w.dialTLS(w.as(web))
	defer c.NetConn().Close()
	go io.WriteString(c, text)
	return textOf(readHead(w.t, c))
}

func textOf(answer *http.Response) string {
	defer answer.Body.Close()
	body, _ := io.ReadAll(answer.Body)
	return fmt.Sprint(answer.StatusCode, " ", string(body))
}

func TestRequestsAsTheProgramGetsThem(t *testing.T) {
	w := newWorld(t)
	w.serveHTTP(describe)
	tenant, host := allow(web, "/tenant"), deny(web, "*")
	tenant.HTTP[0].Headers = []identity.HeaderMatch{{Name: "x-tenant", Value: "a"}}
	host.HTTP[0].Headers = []identity.HeaderMatch{{Name: "host", Value: "admin"}}
	w.setRules(allow(web, "GET /orders/*", "POST /orders/*", "CONNECT", "PROXY"), tenant, host)
	const chunked, post, denied = "Transfer-Encoding: chunked", "POST /orders/7", "403 countersign: denied: "
	for text, want := range map[string]string{
		request("GET /orders/7"):                         "200 GET /orders/7 db map[] map[] ",
		request(`GET /orders/%41|"é?a=%zz;b&&c`):         `200 GET /orders/%41|"é?a=%zz;b&&c db`,
		request("GET /orders/7?", "X-Forwarded-For: a"):  "200 GET /orders/7? db map[X-Forwarded-For:[a]]",
		request("GET http://shop/orders/7?a"):            "200 GET http://shop/orders/7?a shop ",
		request("GET ftp://shop:21/orders/7"):            "200 GET ftp://shop:21/orders/7 shop:21 ",
		request("GET http://me@shop/orders/7"):           "200 GET /orders/7 shop ",
		request("GET http:///orders/7"):                  "200 GET /orders/7 db ",
		request("GET file://shop/orders/7"):              "400",
		request("GET http://admin/orders/7"):             denied + intention.ReasonDenied,
		request("GET http://db?/orders/7"):               denied,
		request("GET http:orders"):                       "400",
		request("DELETE /orders/7"):                      denied + intention.ReasonNoRule,
		request("OPTIONS *"):                             denied,
		request("GET /orders/../admin"):                  denied + intention.ReasonAmbiguous,
		request("GET //orders/7"):                        denied + intention.ReasonAmbiguous,
		request("GET /orders;a/7"):                       denied + intention.ReasonAmbiguous,
		request("GET /orders%2f7"):                       denied + intention.ReasonAmbiguous,
		request(`GET /orders/..\b`):                      denied + intention.ReasonAmbiguous,
		request("GET /orders/a%2fb;c"):                   "200 GET /orders/a%2fb;c db",
		request(post, "SCRIPT_NAME: /orders"):            denied,
		request("GET /tenant", "X-Tenant: a"):            "200",
		request(post, "X-HTTP-Method-Override: get"):     "200",
		request(post, "x_http_method_override: DELETE"):  denied,
		request(post + "?a&%5Fmethod=delete"):            denied,
		request(post, "X-Original-URL: /admin"):          denied,
		request("CONNECT db:80"):                         denied + intention.ReasonTunnel,
		request("PROXY /"):                               denied + intention.ReasonTunnel,
		"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n\r\n":     "400",
		request(post, "X: "+strings.Repeat("a", 60<<10)): "200",
		request(post, "X: "+strings.Repeat("a", 1<<20)):  "431",

		request("GET /tenant", "X-Tenant: a", "Connection: x-tenant"):   denied,
		request("GET /orders/7", "Connection: Upgrade", "Upgrade: h2c"): "200 GET /orders/7 db map[] ",
		request("GET /orders/7", "X-Forwarded-Client-Cert: URI=x"):      "200 GET /orders/7 db map[] ",

		"GET /orders/7 HTTP/1.0\r\n\r\n":                          denied,
		"GET /orders/7 HTTP/1.1\r\nHost: admin:80:80\r\n\r\n":     denied,
		"GET /orders/7 HTTP/1.1\r\nHost: db:80@admin\r\n\r\n":     "400",
		request("GET http://db:80@admin/orders/7"):                denied,
		request("GET /orders/7", "X-Forwarded-Host: a, admin:80"): denied,

		// The forms of request smuggling.
		request(post, "Content-Length: 3", chunked) + "1\r\na\r\n0\r\n\r\n": "400",
		request(post, "Content-Length: 1", "Content-Length: 1") + "a":       "400",
		request(post, "X: a", " Content-Length: 1") + "a":                   "400",
		request(post, "X: a", " "):                                          "400",
		post + " HTTP/1.0\r\n" + chunked + "\r\n\r\n0\r\n\r\n":              "400",
		post + " HTTP/2.0\r\nHost: db\r\n\r\n":                              "400",
		request(post, chunked) + "1;x\r\na\r\n0\r\nX: y\r\n\r\n":            "200 " + post + " db map[] map[] a",
		request(post, "Content-Length: 1", "Content-Length: 2") + "ab":      "400",
		request(post, "Content-Length: +1") + "a":                           "400",
		request(post, "Transfer-Encoding : chunked") + "0\r\n\r\n":          "400",
		request(post, "Transfer-Encoding: xchunked") + "0\r\n\r\n":          "501",
		request(post, chunked, chunked) + "0\r\n\r\n":                       "501",
		request(post, chunked) + "1\na\r\n0\r\n\r\n":                        "400",
		request(post, chunked) + "1\r\nab\r\n0\r\n\r\n":                     "400",
		request(post, chunked) + "1;\ra\r\na\r\n0\r\n\r\n":                  "400",
		request(post, chunked) + "+1\r\na\r\n0\r\n\r\n":                     "400",
		request(post, chunked) + "0x1\r\na\r\n0\r\n\r\n":                    "400",
		request(post, chunked) + "8000000000000000\r\n":                     "400",
		request(post, chunked) + "1;" + strings.Repeat("a", 5000):           "400",
		request(post, "X: a\rContent-Length: 1"):                            "400",
		request(post, "Host: admin"):                                        "400",
		request("GET /orders/7", "Transfer_Encoding: chunked"):              "200 GET /orders/7 db map[] ",
		request("GET /orders/7", "Content-Length: 1") + "a":                 "200 GET /orders/7 db map[Connection:[cl",
	} {
		if got := w.ask(text); !strings.HasPrefix(got, want) {
			t.Errorf("%.100q: got %.100q, want %q", text, got, want)
		}
	}
	w.awaitDenial(identity.TrafficRequest, intention.ReasonNotHTTP)
	w.awaitFlow(func(f identity.Flow) bool { return f.Method == "GET" && f.Path == "/orders/*" && f.Rule == "allow" })
	if s := w.statsOf(web); s.Requests[1] != 16 || s.Requests[3] == 0 || s.DeniedRequests == 0 || s.LatencySum == 0 {
		t.Errorf("stats: %+v", s)
	}
}

func TestSlowHeaders(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits.HeaderTimeout = 50 * time.Millisecond })
	w.setRules(allow(web), deny(web, "/admin"))
	c := w.dialTLS(w.as(web))
	if _, err := fmt.Fprint(c, "GET / HTTP/1.1\r\nHost: db\r\n"); err == nil {
		wantBroken(t, c)
	}
	if got := w.awaitDenial(identity.TrafficRequest, intention.ReasonNotHTTP); got.Rule != "deny" {
		t.Errorf("%+v", got)
	}
}

func TestXFCC(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Inbound[0].XFCC = true })
	w.serveHTTP(describe)
	r := must(http.NewRequest("POST", "https://db//a%2fb", strings.NewReader("a")))
	r.Header["x_forwarded_client_cert"], r.Trailer = []string{"forged"}, http.Header{headerXFCC: {"forged"}}
	for _, got := range []string{
		w.ask(request("POST //a%2fb", headerXFCC+": forged", "x_forwarded.client_CERT: forged",
			"Connection: "+headerXFCC, "Trailer: "+headerXFCC, "Transfer-Encoding: chunked") +
			"0\r\n" + headerXFCC + ": forged\r\n\r\n"),
		textOf(must(w.http2Client().Do(r))),
	} {
		if !strings.HasPrefix(got, "200 POST //a%2fb db") || strings.Contains(got, "forged") ||
			!strings.Contains(got, headerXFCC+":[By="+db+";Hash=") || !strings.Contains(got, ";URI="+web+"]") {
			t.Errorf("the program got %s", got)
		}
	}
	if got := w.ask("not HTTP at all\r\n"); !strings.HasPrefix(got, "400") {
		t.Errorf("got %s", got)
	}
}

func TestProgramConnections(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow("spiffe://example.org", "/a"))
	get, client := request("GET /a"), w.dialTLS(w.as(web))
	answer := func(program io.ReadWriter, client io.Reader) {
		t.Helper()
		wantText(t, program, get)
		io.WriteString(program, okAnswer)
		if a := readHead(t, client); textOf(a) != "200 ok" || a.Header["Content-Type"] != nil {
			t.Fatalf("got %+v", a)
		}
	}
	fmt.Fprint(client, get)
	program := w.accepted()
	answer(program, client)

	// Another client gets another connection. Its half-close reaches the program, which can still answer.
	second := w.dialTLS(w.as(other))
	fmt.Fprint(second, get+"\r\n")
	second.CloseWrite()
	own := w.accepted()
	wantText(t, own, get)
	wantEOF(t, own)
	fmt.Fprint(own, okAnswer)
	if got := textOf(readHead(t, second)); got != "200 ok" {
		t.Fatal(got)
	}
	own.Close()
	wantEOF(t, second)

	// The body of a denied request is never taken for a request.
	third := w.dialTLS(w.as(web))
	fmt.Fprint(third, request("POST /b", fmt.Sprint("Content-Length: ", len(get)))+get)
	textOf(readHead(t, third))
	wantEOF(t, third)

	// Pipelined requests are decided one by one, and answered in order.
	fmt.Fprint(client, get+request("HEAD /b")+get)
	for range 2 {
		wantText(t, program, get)
		fmt.Fprint(program, okAnswer)
	}
	answers := bufio.NewReader(client)
	for _, want := range [][2]string{{"GET", "200 ok"}, {"HEAD", "403 "}, {"GET", "200 ok"}} {
		if got := textOf(must(http.ReadResponse(answers, &http.Request{Method: want[0]}))); got != want[1] {
			t.Fatalf("got %q, want %q", got, want[1])
		}
	}

	// If the program closes instead of answering, the client sees that, and knows best whether to try again.
	pass(t, client, program, get)
	program.Close()
	if wantEOF(t, client); w.statsOf(web).TargetFailures != 1 {
		t.Errorf("stats: %+v", w.statsOf(web))
	}

	// A response without a request is not passed on.
	client = w.dialTLS(w.as(web))
	fmt.Fprint(client, get)
	fmt.Fprint(w.accepted(), okAnswer+okAnswer)
	wantText(t, client, okAnswer)
	wantEOF(t, client)

	// Nor may the program open a tunnel by itself.
	client = w.dialTLS(w.as(web))
	fmt.Fprint(client, get)
	fmt.Fprint(w.accepted(), "HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n")
	if got := textOf(readHead(t, client)); !strings.HasPrefix(got, "502") {
		t.Fatal(got)
	}
}

func TestBodiesStreamBothWays(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "POST"))
	client, head := w.dialTLS(w.as(web)), request("POST /", "Content-Length: 100", "Expect: 100-continue")
	fmt.Fprint(client, head)
	program := w.accepted()
	wantText(t, program, head)
	pass(t, program, client, "HTTP/1.1 100 Continue\r\n\r\n")
	pass(t, client, program, "up")
	pass(t, program, client, "HTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\n")
	fmt.Fprint(program, "HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\ndown")
	wantText(t, readHead(t, client).Body, "down")
	pass(t, client, program, "more")
	program.SetLinger(0)
	program.Close() // in the middle of its answer
	wantBroken(t, client)
}

func TestPartsOfChunksAreNotHeldBack(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "POST"))
	client, head := w.dialTLS(w.as(web)), request("POST /", "Transfer-Encoding: chunked")
	fmt.Fprint(client, head)
	program := w.accepted()
	wantText(t, program, head)
	pass(t, program, client, "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
	for _, part := range []string{
		"a\r\n01", "234", "56789", "\r\n2\r\n", "a", "b\r\n1\r\nc\r\n3\r\nd", "ef\r\n0\r\n\r\n",
	} {
		pass(t, client, program, part)
		pass(t, program, client, part)
	}
}

func TestUploadOutlastsItsResponse(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "POST /a"))
	client, head := w.dialTLS(w.as(web)), request("POST /a", "Content-Length: 4")
	fmt.Fprint(client, head)
	program := w.accepted()
	wantText(t, program, head)
	pass(t, program, client, okAnswer)
	pass(t, client, program, "body"+head)
	pass(t, program, client, okAnswer)
	pass(t, client, program, "bo")
	w.setRules(allow(web, "POST /b")) // it is still under review
	wantBroken(t, client, program)
}

func TestUnusedConnection(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits.HeaderTimeout = 50 * time.Millisecond })
	w.setRules(allow("spiffe://example.org", "GET"))
	used, unused, slow := w.dialTLS(w.as(web)), w.dialTLS(w.as(web)), w.dialTLS(w.as(other))
	fmt.Fprint(slow, "G")
	wantBroken(t, slow) // so the timeout has passed for the older connections too
	unused.CloseWrite()
	wantEOF(t, unused)
	w.program.Close()
	fmt.Fprint(used, request("GET /"))
	if got := textOf(readHead(t, used)); got != "502 "+noResponse+"\n" || w.statsOf(web).DeniedRequests != 0 {
		t.Errorf("%s %+v", got, w.statsOf(web))
	}
}

func TestConnectionToADeadProgramIsNotKeptAlive(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "GET"))
	client := w.dialTLS(w.as(web))
	w.program.Close()

	fmt.Fprint(client, request("GET /"))
	answer := readHead(t, client)
	if got := textOf(answer); !strings.HasPrefix(got, "502") || !answer.Close {
		t.Fatalf("got %q with Close = %t, want status 502 and Connection: close", got, answer.Close)
	}
	wantEOF(t, client)
}

func TestNothingFollowsAnUnusualBody(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "GET"))
	client := w.dialTLS(w.as(web))
	fmt.Fprint(client, request("GET /", "connection: keep-alive", "Content-Length: 1")+"a"+request("GET /"))
	program := w.accepted()
	wantText(t, program, request("GET /", "connection: close", "Content-Length: 1")+"a")
	fmt.Fprint(program, okAnswer)
	wantText(t, client, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok")
	wantEOF(t, client)
	wantEOF(t, program)
}

func TestNoBodyFollowsARefusedExpect(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "POST /a"))
	for _, body := range []string{"", request("DELETE /admin")} {
		client, head := w.dialTLS(w.as(web)), request("POST /a", "Expect: 100-continue", "Content-Length: 99")
		fmt.Fprint(client, head)
		program := w.accepted()
		wantText(t, program, head)
		fmt.Fprint(program, "HTTP/1.1 401 No\r\nContent-Length: 2\r\n\r\n")
		wantText(t, client, "HTTP/1.1 401 No\r\nContent-Length: 2\r\nConnection: close\r\n\r\n")
		fmt.Fprint(client, body)
		pass(t, program, client, "no")
		wantEOF(t, program)
		wantEOF(t, client)
	}
}

func TestDeclinedUpgradeOpensNoTunnel(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "GET /ws"))
	client, head := w.dialTLS(w.as(web)), request("GET /ws", "Connection: Upgrade", "Upgrade: websocket")
	fmt.Fprint(client, head+request("GET /admin", "Connection: close"))
	program := w.accepted()
	wantText(t, program, head)
	pass(t, program, client, okAnswer)
	wantText(t, client, "HTTP/1.1 403")
	wantEOF(t, program)
}

func TestWebSocket(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "GET /ws"))
	out := w.caller(db)
	for _, cut := range []bool{false, true} {
		client, head := out.dial(), request("GET /ws", "Connection: Upgrade", "Upgrade: websocket")
		fmt.Fprint(client, head)
		program := w.accepted()
		wantText(t, program, head)
		pass(t, program, client, "HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nhello")
		w.setRules(allow(web, "GET /ws"), deny(web, "/else"))
		pass(t, client, program, "frame")
		if cut {
			w.setRules(allow(web, "GET /else"))
			wantBroken(t, client, program)
			continue
		}
		client.CloseWrite()
		wantEOF(t, program)
		pass(t, program, client, "bye")
		program.Close()
		wantEOF(t, client)
	}
}

func TestDrainAnswersTheFirstRequest(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits.Drain = time.Hour })
	w.setRules(allow(web, "POST"))
	w.serveHTTP(describe)
	used, allowed, denied := w.dialTLS(w.as(web)), w.dialTLS(w.as(web)), w.dialTLS(w.as(web))
	fmt.Fprint(used, request("GET /"))
	textOf(readHead(t, used))
	w.stop()
	wantEOF(t, used)
	for c, want := range map[net.Conn][2]string{allowed: {"POST /", "200"}, denied: {"GET /", "403"}} {
		fmt.Fprint(c, request(want[0]))
		if a := readHead(t, c); !strings.HasPrefix(textOf(a), want[1]) || !a.Close {
			t.Errorf("%s: %+v", want[0], a)
		}
		wantEOF(t, c)
	}
	receive(t, w.done)
}

func TestDrainEndsIdleHTTP(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits.Drain = time.Hour })
	w.setRules(allow(web, "GET"))
	entered, release := make(chan bool), make(chan bool)
	w.serveHTTP(func(_ http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/slow" {
			close(entered)
			<-release
		}
	})
	textOf(must(w.http2Client().Get("https://db/")))
	idle, busy := w.dialTLS(w.as(web)), w.dialTLS(w.as(web))
	fmt.Fprint(idle, request("GET /"))
	readHead(t, idle)
	fmt.Fprint(busy, request("GET /slow"))
	receive(t, entered)
	w.stop()
	wantEOF(t, idle)
	close(release)
	if a := readHead(t, busy); a.StatusCode != 200 || !a.Close {
		t.Errorf("%+v", a)
	}
	receive(t, w.done)
}
