package vault

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"sync/atomic"
	"time"
)

const (
	dialTime = 10 * time.Second
	// directTime replaces dialTime if there is a proxy to try next, so that a firewall that drops packets does not use
	// up the call's timeout.
	directTime = 3 * time.Second
)

// routes holds the two routes to a server for which HTTPS_PROXY names a proxy. It tries the direct route first, because
// an outbound proxy often cannot reach the internal network, and then the proxy. The next request starts with the route
// that worked.
type routes struct {
	direct, proxied *http.Transport
	byProxy         atomic.Bool
}

// newTransport returns direct itself if no proxy applies to the server.
func newTransport(direct *http.Transport, server *url.URL,
	proxy func(*http.Request) (*url.URL, error)) http.RoundTripper {
	dial := func(limit time.Duration) func(context.Context, string, string) (net.Conn, error) {
		return (&net.Dialer{Timeout: limit}).DialContext
	}
	direct.DialContext = dial(dialTime)
	via, err := proxy(&http.Request{URL: server})
	if err != nil || via == nil {
		return direct
	}
	proxied := direct.Clone()
	proxied.Proxy = proxy
	proxied.OnProxyConnectResponse = func(_ context.Context, _ *url.URL, _ *http.Request, res *http.Response) error {
		if res.StatusCode != http.StatusOK {
			return &net.OpError{Op: "proxyconnect", Net: "tcp", Err: fmt.Errorf(
				"the proxy returned HTTP status %d", res.StatusCode)}
		}
		return nil
	}
	direct.DialContext = dial(directTime)
	return &routes{direct: direct, proxied: proxied}
}

// RoundTrip implements http.RoundTripper. It sends a request at most once: it tries the other route only if it could
// not connect.
func (p *routes) RoundTrip(req *http.Request) (*http.Response, error) {
	first, second, byProxy := p.direct, p.proxied, p.byProxy.Load()
	if byProxy {
		first, second = second, first
	}
	res, err := first.RoundTrip(req)
	if !unconnected(err) || req.Context().Err() != nil {
		return res, err
	}
	again := req.Clone(req.Context())
	if req.GetBody != nil {
		body, bodyErr := req.GetBody()
		if bodyErr != nil {
			return nil, err
		}
		again.Body = body
	}
	res, other := second.RoundTrip(again)
	if unconnected(other) {
		if byProxy {
			err, other = other, err
		}
		return nil, fmt.Errorf("cannot connect directly (%w) or through the proxy in HTTPS_PROXY (%w)", err, other)
	}
	p.byProxy.Store(!byProxy)
	return res, other
}

// CloseIdleConnections is called by http.Client.CloseIdleConnections.
func (p *routes) CloseIdleConnections() {
	p.direct.CloseIdleConnections()
	p.proxied.CloseIdleConnections()
}

func unconnected(err error) bool {
	var op *net.OpError
	return errors.As(err, &op) && (op.Op == "dial" || op.Op == "proxyconnect")
}
