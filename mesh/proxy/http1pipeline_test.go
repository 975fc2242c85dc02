package proxy

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"
)

func TestPipelinedRequestsDoNotWait(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "/a"))
	get, post := request("GET /a"), request("POST /a", "Content-Length: 1")+"a"
	client := w.dialTLS(w.as(web))
	fmt.Fprint(client, get+get+post)
	program := w.accepted()
	wantText(t, program, get+get+post)
	pass(t, program, client, okAnswer+okAnswer+okAnswer)

	// The proxy's own responses keep their place.
	for text, status := range map[string]string{request("GET /b"): "403", "GET\r\n\r\n": "400"} {
		client := w.dialTLS(w.as(web))
		fmt.Fprint(client, get+get+text)
		program := w.accepted()
		wantText(t, program, get+get)
		pass(t, program, client, okAnswer)
		pass(t, program, client, okAnswer)
		wantText(t, client, "HTTP/1.1 "+status)
	}

	// A program that takes a body for a request cannot pass its answer off as that of the next request.
	fmt.Fprint(client, post+get)
	wantText(t, program, post)
	fmt.Fprint(program, okAnswer+okAnswer)
	wantText(t, client, okAnswer)
	wantEOF(t, client)
}

func TestLongPipeline(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits.Memory = 1 << 20 })
	w.setRules(allow(web, "GET"))
	w.serveHTTP(describe)
	const requests = 3000
	var text strings.Builder
	for i := range requests {
		text.WriteString(request(fmt.Sprint("GET /", i)))
	}
	client := w.dialTLS(w.as(web))
	go io.WriteString(client, text.String())
	answers := bufio.NewReader(client)
	for i := range requests {
		got := textOf(must(http.ReadResponse(answers, nil)))
		if !strings.HasPrefix(got, fmt.Sprint("200 GET /", i, " ")) {
			t.Fatalf("answer %d is %q", i, got)
		}
	}
}

func TestDrainAnswersAPipeline(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits.Drain = time.Hour })
	w.setRules(allow(web, "/a"))
	get, client := request("GET /a"), w.dialTLS(w.as(web))
	fmt.Fprint(client, get+get)
	program := w.accepted()
	wantText(t, program, get+get)
	w.stop()
	receive(t, w.draining.Done())
	fmt.Fprint(client, get)
	fmt.Fprint(program, okAnswer+okAnswer)
	wantText(t, client, okAnswer+"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok")
	wantEOF(t, client)
	wantEOF(t, program)
}

func TestPipelinedRequestsStayUnderReview(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "/a", "/b"))
	both, client := request("GET /a")+request("GET /b"), w.dialTLS(w.as(web))
	fmt.Fprint(client, both)
	program := w.accepted()
	wantText(t, program, both)
	w.setRules(allow(web, "/a"))
	wantBroken(t, client, program)
}
