package proxy

import (
	"fmt"
	"net/http"
	"slices"
	"sync/atomic"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

const (
	headerXFCC   = "X-Forwarded-Client-Cert"
	deniedPrefix = "countersign: denied: " // a client learns the reason, but not the rule
)

// exchange is one request with its response, stream or WebSocket, as the rules see it.
type exchange struct {
	conn    *conn
	request intention.Request
	// cancel ends this exchange alone, and must not block. If it is nil, a cut resets the whole connection.
	cancel  func()
	started time.Time
	flow    identity.Flow // that it was counted in; guarded by conn.mu
	wasCut  atomic.Bool
}

// admit decides and records the request. An allowed one is reviewed at every change until end is called.
func (x *exchange) admit() intention.Decision {
	c := x.conn
	x.started = time.Now()
	c.mu.Lock()
	if c.closed { // the request was in a buffer when the connection was cut
		c.mu.Unlock()
		return refusal("the connection was closed")
	}
	s, now := c.p.state.Load(), c.p.cfg.Now()
	d := refusal(x.request.Refusal())
	if d.Reason == "" {
		d = c.decide(s, &x.request, now)
	}
	if d.Verdict == intention.Allowed {
		if c.exchanges == nil {
			c.exchanges = map[*exchange]struct{}{}
		}
		c.exchanges[x] = struct{}{}
	}
	c.mu.Unlock()
	flow := c.record(identity.TrafficRequest, &x.request, d, c.shadow(s, &x.request, now))
	c.mu.Lock()
	x.flow = flow
	c.mu.Unlock()
	return d
}

func (x *exchange) end() {
	x.conn.mu.Lock()
	defer x.conn.mu.Unlock()
	delete(x.conn.exchanges, x)
}

// cut ends an exchange that the rules no longer allow.
func (x *exchange) cut(d intention.Decision) {
	if c := x.conn; x.cancel == nil {
		c.cut(d)
	} else if !x.wasCut.Swap(true) {
		c.record(identity.TrafficCut, nil, d, intention.Decision{})
		x.cancel()
		go c.logDenial("closed an open stream", d)
	}
}

// countResponse counts the program's final response.
func (x *exchange) countResponse(status int) {
	took := time.Since(x.started)
	bucket, _ := slices.BinarySearch(LatencyBounds[:], took)
	x.conn.row.add(func(s *ServiceStats) {
		s.Requests[min(max(status/100, 1), 5)-1]++
		s.Latency[bucket]++
		s.LatencySum += took
	})
	x.reportResponse(status >= http.StatusInternalServerError)
}

// countNoResponse counts a request that the program failed to answer.
func (x *exchange) countNoResponse() { x.reportResponse(true) }

// reportResponse ignores an HTTP/2 stream that the program resets before the request was decided, and what fails
// because the proxy has closed the connection.
func (x *exchange) reportResponse(failed bool) {
	c := x.conn
	c.mu.Lock()
	flow, closed := x.flow, c.closed
	c.mu.Unlock()
	if flow.To != "" && !closed && !c.service.Outbound {
		c.p.traffic.addResponse(&flow, time.Since(x.started), failed)
	}
}

// countOwnResponse counts a response that the proxy gives in the program's place.
func (c *conn) countOwnResponse(status int) {
	c.row.add(func(s *ServiceStats) { s.Requests[status/100-1]++ })
}

func statusOf(denial intention.Decision) int {
	if denial.Reason == reasonMalformed {
		return http.StatusBadRequest
	}
	return http.StatusForbidden
}

// recordNotHTTP records bytes that could not be read as a request.
func (c *conn) recordNotHTTP() {
	s, now := c.p.state.Load(), c.p.cfg.Now()
	d := c.decide(s, &intention.Request{}, now)
	if d.Verdict != intention.Denied {
		d = refusal(reasonMalformed)
	}
	c.record(identity.TrafficRequest, nil, d, c.shadow(s, &intention.Request{}, now))
	c.logDenial("refused a request", d)
}

// xfcc returns the value of X-Forwarded-Client-Cert, or "" if the route sends none.
func (c *conn) xfcc() string {
	if !c.route.xfcc {
		return ""
	}
	// The format is Envoy's. A SPIFFE ID has no character that would need quotes.
	return fmt.Sprintf("By=%s;Hash=%x;URI=%s", c.own, c.peer.Load().hash, c.service.Peer)
}
