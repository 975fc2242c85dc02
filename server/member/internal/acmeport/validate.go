package acmeport

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/smallstep/certificates/acme"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/cloudmetadata"
)

// Network says how challenges are validated. A member connects only to a host that the account allows or to one of
// RedirectHosts, only on the two ports, and never through a proxy.
type Network struct {
	Resolver          string // IP:port; empty: the system's
	HTTPPort, TLSPort int
	RedirectHosts     []string      // see identity.MatchesDNS
	Timeout           time.Duration // of one validation; 0: validationTime
}

const (
	validationTime = 10 * time.Second
	maxRedirects   = 5
	maxAnswer      = 2048 // more than smallstep accepts
)

// validation returns the context of a validation. It outlasts the request, because a failure is final.
func (r *request) validation() (context.Context, context.CancelFunc) {
	limit := cmp.Or(r.cfg.Network.Timeout, validationTime)
	return context.WithTimeout(context.WithoutCancel(r.ctx), limit)
}

func (n *Network) resolver() *net.Resolver {
	if n.Resolver == "" {
		return net.DefaultResolver
	}
	return &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, n.Resolver)
	}}
}

// rooted keeps the resolver from trying its search domains, under which somebody else may answer. A single label is
// meaningful only with them.
func rooted(name string) string {
	if _, err := netip.ParseAddr(name); err != nil && strings.Contains(name, ".") {
		return name + "."
	}
	return name
}

// checkAddress refuses addresses that no host has, whatever DNS says.
func checkAddress(address string) error {
	at, err := netip.ParseAddrPort(address)
	a := at.Addr().Unmap()
	isHost := a.IsGlobalUnicast() || a.IsLoopback()
	if err != nil || !isHost || cloudmetadata.Contains(a) {
		return errors.New("ACME challenges cannot be validated at link-local, multicast, unspecified or cloud " +
			"metadata addresses")
	}
	return nil
}

// dial connects to a host on the port that stands for 80 or 443.
func (n *Network) dial(ctx context.Context, host string, secure bool) (net.Conn, error) {
	port := n.HTTPPort
	if secure {
		port = n.TLSPort
	}
	d := net.Dialer{
		Resolver: n.resolver(),
		Control:  func(_, address string, _ syscall.RawConn) error { return checkAddress(address) },
	}
	return d.DialContext(ctx, "tcp", net.JoinHostPort(rooted(host), strconv.Itoa(port)))
}

func (n *Network) dialTLS(ctx context.Context, host string, config *tls.Config) (*tls.Conn, error) {
	raw, err := n.dial(ctx, host, true)
	if err != nil {
		return nil, err
	}
	conn := tls.Client(raw, config)
	if err := conn.HandshakeContext(ctx); err != nil {
		raw.Close()
		return nil, err
	}
	return conn, nil
}

// checkRedirect allows the challenge's own host and RedirectHosts, on the usual port of the scheme.
func (n *Network) checkRedirect(name string, to *url.URL) error {
	host, port := strings.ToLower(to.Hostname()), to.Port()
	usual := to.Scheme == "http" && (port == "" || port == "80" || port == strconv.Itoa(n.HTTPPort)) ||
		to.Scheme == "https" && (port == "" || port == "443" || port == strconv.Itoa(n.TLSPort))
	if !usual || host != name && !identity.MatchesDNS(n.RedirectHosts, host) {
		return told{errors.New("the challenge URL redirects to a forbidden address. A redirect must use a standard " +
			"port, and go to the same host or one in acme_server.redirect_hosts")}
	}
	return nil
}

// told is an error of this file that a client may read.
type told struct{ error }

// Get is for http-01. It reads the answer, so that a slow one fails like a slow connection.
func (r *request) Get(address string) (*http.Response, error) {
	ctx, cancel := r.validation()
	defer cancel()
	n := &r.cfg.Network
	client := http.Client{
		Transport: &http.Transport{
			DisableKeepAlives: true, DisableCompression: true, MaxResponseHeaderBytes: 16 << 10,
			DialContext: func(_ context.Context, _, address string) (net.Conn, error) {
				host, _, _ := net.SplitHostPort(address)
				return n.dial(ctx, host, false)
			},
			DialTLSContext: func(_ context.Context, _, address string) (net.Conn, error) {
				host, _, _ := net.SplitHostPort(address)
				// The host has no certificate yet, and the answer is what proves the name.
				return n.dialTLS(ctx, host, &tls.Config{ServerName: host, InsecureSkipVerify: true})
			},
		},
		CheckRedirect: func(next *http.Request, via []*http.Request) error {
			if len(via) > maxRedirects {
				return told{fmt.Errorf("the challenge URL redirects more than %d times", maxRedirects)}
			}
			return n.checkRedirect(r.proving.name, next.URL)
		},
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return nil, err
	}
	res, err := client.Do(req)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		return nil, told{fmt.Errorf("the challenge URL returned HTTP status %d", res.StatusCode)}
	}
	body, err := io.ReadAll(io.LimitReader(res.Body, maxAnswer))
	return &http.Response{StatusCode: res.StatusCode, Body: io.NopCloser(bytes.NewReader(body))}, err
}

// LookupTxt is for dns-01.
func (r *request) LookupTxt(name string) ([]string, error) {
	ctx, cancel := r.validation()
	defer cancel()
	return r.cfg.Network.resolver().LookupTXT(ctx, rooted(name))
}

// TLSDial is for tls-alpn-01.
func (r *request) TLSDial(_, _ string, config *tls.Config) (*tls.Conn, error) {
	ctx, cancel := r.validation()
	defer cancel()
	return r.cfg.Network.dialTLS(ctx, r.proving.name, config)
}

// challengeProblem says why a challenge has failed. It repeats nothing that the target has sent, because a client that
// controls DNS can make a member ask any host.
func challengeProblem(ch *acme.Challenge) *acme.Error {
	fail := func(t acme.ProblemType, why any) *acme.Error {
		return problem(t, 0, "validating %s by %s: %v", ch.Value, ch.Type, why)
	}
	err := ch.Error.Err
	if e, ok := errors.AsType[told](err); ok {
		return fail(acme.ErrorConnectionType, e)
	}
	if e, ok := errors.AsType[*net.DNSError](err); ok {
		return fail(acme.ErrorDNSType, "looking up "+e.Name+": "+e.Err)
	}
	if e, ok := errors.AsType[*net.OpError](err); ok && e.Op == "dial" {
		return fail(acme.ErrorConnectionType, e)
	}
	switch {
	case errors.Is(err, context.DeadlineExceeded):
		return fail(acme.ErrorConnectionType, "the host did not answer in time")
	case strings.HasSuffix(ch.Error.Type, acme.ErrorConnectionType.String()):
		return fail(acme.ErrorConnectionType, "the host closed the connection, or uses another protocol")
	}
	e := fail(acme.ErrorIncorrectResponseType, "the response does not match the key authorization of this challenge")
	e.Type = "urn:ietf:params:acme:error:incorrectResponse" // smallstep has no name for this type
	return e
}
