package proxy

import (
	"fmt"
	"strings"
	"testing"

	"golang.org/x/net/http2"

	"countersign.io/countersign/identity"
)

func TestMemoryLimitsConnections(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits.Memory = 8 * connectionMemory })
	w.setRules(allow("spiffe://example.org"))
	for range 6 {
		w.through(w.dialTLS(w.as(web)))
	}
	w.wantRefusal(w.as(web))
	w.through(w.dialTLS(w.as(other)))
	w.wantRefusal(w.as(other)) // the rest is for outbound connections
	w.awaitDenial(identity.TrafficConnection, reasonLimit)
	w.Close()
	if receive(t, w.done); w.memory.inbound != 0 || len(w.memory.bySource) != 0 {
		t.Errorf("%d bytes were not returned", w.memory.inbound)
	}
}

func TestMemoryLimitsHeads(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits.Memory = 4 * connectionMemory })
	w.setRules(allow(web, "/a"))
	w.serveHTTP(describe)
	client := w.dialTLS(w.as(web))
	for range 3 { // there is room for one at a time
		fmt.Fprint(client, request("GET /a", "X: "+strings.Repeat("a", 30000)))
		if got := textOf(readHead(t, client)); !strings.HasPrefix(got, "200") {
			t.Fatal(got)
		}
	}
	fmt.Fprint(client, "GET /a HTTP/1.1\r\n"+strings.Repeat("a:\n", 2000))
	wantText(t, client, "HTTP/1.1 431")
}

func TestMemoryLimitsStreams(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits.Memory = (connectionMemory + http2Memory + 2*streamOverhead) / 3 * 4 })
	w.setRules(allow(web, "/a"))
	client, program := w.frameEnds()
	client.headers(1, true, postTo("/a")...)
	client.headers(3, true, postTo("/a")...)
	client.want("RST_STREAM 3 REFUSED_STREAM")
	client.WriteRSTStream(1, http2.ErrCodeCancel)
	client.headers(5, true, postTo("/a")...)
	program.want("HEADERS 1", "RST_STREAM 1", "HEADERS 5")
}
