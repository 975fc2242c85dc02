package proxy

import (
	"context"
	"io"
	"net/http"
	"net/http/httputil"
	"runtime/debug"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/intention"
)

// The status codes of gRPC that the proxy answers with.
const (
	grpcPermissionDenied = "7"
	grpcUnavailable      = "14"
)

// ReverseProxy removes these. They pass as they do through a tunnel, so that an HTTP rule does not change them.
var forwardingHeaders = []string{"Forwarded", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto"}

// exchange is one request with its answer, stream or WebSocket.
type exchange struct {
	http.ResponseWriter
	client  *httpConn
	request *http.Request
	head    head
	cancel  context.CancelFunc // HTTP/2 only
	wasCut  atomic.Bool

	// The handler's.
	started time.Time
	body    *requestBody // HTTP/1 only
	unsent  int64        // of an answer whose length is known
}

func (h *httpConn) serve(w http.ResponseWriter, r *http.Request) {
	h.handling.Store(true)
	c := h.conn
	x := &exchange{ResponseWriter: w, client: h, head: newHead(r, c.route.target, h.xfcc), started: time.Now()}
	var transport http.RoundTripper = &h.http1
	if r.ProtoMajor == 2 {
		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		r, x.cancel, transport = r.WithContext(ctx), cancel, h.http2()
	} else if r.ContentLength != 0 {
		x.body = &requestBody{Reader: r.Body}
		_ = http.NewResponseController(w).EnableFullDuplex()
	}
	x.request = r
	defer x.end()
	if d := x.admit(); d.Verdict != intention.Allowed {
		c.logDenial("refused a request", d)
		x.deny(d)
		return
	}
	forward := httputil.ReverseProxy{
		Transport: transport, Rewrite: x.rewrite, ModifyResponse: x.gotAnswer, ErrorHandler: x.failed,
		BufferPool: &c.p.sockets.bodies, ErrorLog: c.p.http.ErrorLog,
	}
	forward.ServeHTTP(x, r)
}

// admit decides and records the request. An allowed one is reviewed at every change until it ends.
func (x *exchange) admit() intention.Decision {
	c := x.client.conn
	c.mu.Lock()
	if c.closed { // the request was in a buffer when the connection was cut
		c.mu.Unlock()
		panic(http.ErrAbortHandler)
	}
	s, now := c.p.state.Load(), c.p.cfg.Now()
	d := x.head.decide(c.decide, s, now)
	if d.Verdict == intention.Allowed {
		if c.exchanges == nil {
			c.exchanges = map[*exchange]struct{}{}
		}
		c.exchanges[x] = struct{}{}
	}
	c.mu.Unlock()
	c.record(identity.TrafficRequest, &x.head, d, x.head.decide(c.shadow, s, now))
	return d
}

// end must be deferred. ReverseProxy panics when an answer breaks off, and that must not look like its end.
func (x *exchange) end() {
	c := x.client.conn
	cause := recover()
	if cause != nil && x.cancel == nil {
		c.client.awaitSent()
		c.abort()
	}
	c.mu.Lock()
	delete(c.exchanges, x)
	c.mu.Unlock()
	if cause == nil {
		return
	} else if cause != http.ErrAbortHandler {
		c.row.log.warn(c.p.cfg.Log, "a request ended in a panic", "cause", cause, "stack", string(debug.Stack()))
	}
	panic(http.ErrAbortHandler)
}

// cut ends the request. In HTTP/2 the other streams go on.
func (x *exchange) cut(d intention.Decision) {
	if c := x.client.conn; x.cancel == nil {
		c.cut(d)
	} else if !x.wasCut.Swap(true) {
		c.record(identity.TrafficCut, nil, d, intention.Decision{})
		x.cancel()
		x.request.Body.Close() // the transport ignores the context while it waits for the body
		go c.logDenial("closed an open stream", d)
	}
}

func (x *exchange) rewrite(r *httputil.ProxyRequest) {
	out := r.Out
	out.Host = x.head.host
	x.head.setURL(out.URL, x.client.conn.route.target)
	for _, name := range forwardingHeaders {
		if values := r.In.Header[name]; values != nil {
			out.Header[name] = values
		}
	}
	// A request's trailers come after the decision, and some servers merge them into the header.
	out.Trailer = nil
	if x.body != nil {
		out.Body = x.body
		// A program that expects no body with this method might read it as the next request.
		out.Close = !spelledLike(out.Method, "POST", "PUT", "PATCH")
	} else if out.Body != nil {
		out.Body = r.In.Body // the transport must be able to close it when the program ends the stream first
	}
}

func (x *exchange) gotAnswer(answer *http.Response) error {
	took := time.Since(x.started)
	bucket, _ := slices.BinarySearch(LatencyBounds[:], took)
	x.client.row.add(func(s *ServiceStats) {
		s.Requests[min(max(answer.StatusCode/100, 1), 5)-1]++
		s.Latency[bucket]++
		s.LatencySum += took
	})
	x.unsent = answer.ContentLength
	if answer.Header["Content-Type"] == nil {
		x.Header()["Content-Type"] = nil // or the server would guess one
	}
	return nil
}

func (x *exchange) failed(_ http.ResponseWriter, _ *http.Request, err error) {
	switch {
	case x.wasCut.Load():
		x.deny(refusal("the rules have changed"))
	case x.body != nil && x.body.broken.Load():
		x.deny(refusal(reasonMalformed))
	case x.cancel != nil && x.request.Context().Err() != nil:
		if !x.client.resets.Allow() {
			x.client.conn.cut(refusal(reasonResets))
		}
		panic(http.ErrAbortHandler)
	default:
		x.client.conn.programFailed(err)
		x.answer(http.StatusBadGateway, grpcUnavailable, "countersign: the program behind the proxy does not answer")
	}
}

// deny tells the client the reason, but not the rule.
func (x *exchange) deny(d intention.Decision) {
	status := http.StatusForbidden
	if d.Reason == reasonMalformed {
		status = http.StatusBadRequest
	}
	x.answer(status, grpcPermissionDenied, "countersign: denied: "+d.Reason)
}

func (x *exchange) answer(status int, grpcStatus, text string) {
	x.client.row.add(func(s *ServiceStats) { s.Requests[status/100-1]++ })
	h := x.Header()
	if x.request.ProtoMajor == 2 && strings.HasPrefix(x.request.Header.Get("Content-Type"), "application/grpc") {
		h.Set("Content-Type", "application/grpc")
		h.Set("Grpc-Status", grpcStatus)
		h.Set("Grpc-Message", text)
		x.WriteHeader(http.StatusOK)
		return
	}
	if x.head.refused != "" {
		h.Set("Connection", "close")
	}
	h.Set("Content-Type", "text/plain; charset=utf-8")
	x.WriteHeader(status)
	_, _ = io.WriteString(x.ResponseWriter, text+"\n")
}

func (x *exchange) WriteHeader(status int) {
	if status >= 200 && x.body != nil && !x.body.complete.Load() {
		x.Header().Set("Connection", "close") // the rest of the body may never be read
	}
	x.ResponseWriter.WriteHeader(status)
}

// Write sends each piece of an answer at once. ReverseProxy does that only where the length is unknown.
func (x *exchange) Write(p []byte) (int, error) {
	if x.wasCut.Load() {
		return 0, context.Canceled
	}
	n, err := x.ResponseWriter.Write(p)
	if x.unsent -= int64(n); x.unsent > 0 && err == nil {
		err = http.NewResponseController(x.ResponseWriter).Flush()
	}
	return n, err
}

// Unwrap lets ReverseProxy flush and hijack.
func (x *exchange) Unwrap() http.ResponseWriter { return x.ResponseWriter }

// requestBody notes how the body of an HTTP/1 request has ended. The server closes it.
type requestBody struct {
	io.Reader
	complete, broken atomic.Bool
}

func (b *requestBody) Read(p []byte) (int, error) {
	if b.complete.Load() {
		return 0, io.EOF
	}
	n, err := b.Reader.Read(p)
	if err == io.EOF {
		b.complete.Store(true)
	} else if err != nil {
		b.broken.Store(true)
	}
	return n, err
}

func (b *requestBody) Close() error { return nil }
