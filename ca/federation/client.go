package federation

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

// ClientConfig configures a Client.
type ClientConfig struct {
	// WebRoots vouch for endpoints of profile https_web; nil: the system's.
	WebRoots *x509.CertPool
	// Deadline is how long one fetch may take, with all redirects; 0: 30 s.
	Deadline time.Duration
	Now      func() time.Time // nil: time.Now
	// Dial makes a connection; nil: TCP, by way of the proxy that the environment names.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

// Client fetches bundles of other trust domains.
type Client struct{ cfg ClientConfig }

// maxRedirects allows for an endpoint that has moved, but not for long chains.
const maxRedirects = 3

// NewClient makes a client.
func NewClient(cfg ClientConfig) *Client {
	if cfg.Deadline <= 0 {
		cfg.Deadline = 30 * time.Second
	}
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	return &Client{cfg}
}

// Fetch gets the newest bundle from a relationship's endpoint. The relationship alone decides how the server is
// authenticated, also after a redirect (SPIFFE Federation, section 5.2). https_web needs a Web PKI certificate for the
// host. https_spiffe needs an SVID with exactly the endpoint's ID, verified by the newest stored bundle.
// The result has no expired roots, unless all have expired.
//
// Errors wrap identity.ErrUnavailable, ErrInvalid for a bad response, or ErrUnauthenticated for a wrong server.
func (c *Client) Fetch(ctx context.Context, f identity.Federation) (*identity.Bundle, error) {
	if err := identity.CheckFederation(spiffeid.TrustDomain{}, &f); err != nil {
		return nil, err
	}
	td, err := spiffeid.TrustDomainFromString(f.TrustDomain)
	if err != nil {
		return nil, fmt.Errorf("%w: trust domain: %w", identity.ErrInvalid, err)
	}
	conf, endpointCheck, err := c.tls(td, &f)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, c.cfg.Deadline)
	defer cancel()
	raw, err := c.get(ctx, f.URL, conf)
	if err != nil {
		if why := endpointCheck.refused(); why != nil {
			return nil, fmt.Errorf("%w: %w", identity.ErrUnauthenticated, why)
		}
		return nil, err
	}
	return parseAt(td, raw, c.cfg.Now())
}

func (c *Client) get(ctx context.Context, from string, conf *tls.Config) ([]byte, error) {
	t := &http.Transport{
		Proxy: http.ProxyFromEnvironment, DialContext: c.cfg.Dial, TLSClientConfig: conf, DisableKeepAlives: true,
		DisableCompression:  true, // a few compressed KiB could expand to gigabytes
		TLSHandshakeTimeout: c.cfg.Deadline, ResponseHeaderTimeout: c.cfg.Deadline, MaxResponseHeaderBytes: 64 << 10,
	}
	defer t.CloseIdleConnections()
	client := &http.Client{Transport: t, CheckRedirect: func(req *http.Request, via []*http.Request) error {
		req.Header.Del("Referer") // do not disclose the bundle's URL to the next host
		if len(via) > maxRedirects {
			return fmt.Errorf("%w: more than %d redirects", identity.ErrInvalid, maxRedirects)
		}
		if err := identity.CheckBundleURL(req.URL.String()); err != nil {
			return fmt.Errorf("cannot follow a redirect: %w", err)
		}
		return nil
	}}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, from, nil)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", identity.ErrInvalid, plain(err))
	}
	req.Header.Set("User-Agent", "countersign")
	req.Header.Set("Accept", "application/json")
	resp, err := client.Do(req)
	if err != nil {
		return nil, classifyError(err)
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%w: the bundle endpoint returned HTTP %d %s",
			identity.ErrUnavailable, resp.StatusCode, http.StatusText(resp.StatusCode))
	}
	raw, err := io.ReadAll(io.LimitReader(resp.Body, MaxDocument+1))
	if err == nil {
		err = ctx.Err() // a connection that the deadline closed may seem to end cleanly
	}
	if err != nil {
		return nil, fmt.Errorf("reading the bundle: %w", classifyError(err))
	}
	if len(raw) > MaxDocument {
		return nil, fmt.Errorf("%w: the bundle endpoint's response has more than %d bytes",
			identity.ErrInvalid, MaxDocument)
	}
	return raw, nil
}

// classifyError keeps the sentinel of a refusal and treats other errors as temporary. It strips the URL, which may come
// from a redirect and contain a password.
func classifyError(err error) error {
	var of *url.Error
	if errors.As(err, &of) {
		err = of.Err
	}
	if errors.Is(err, identity.ErrInvalid) || errors.Is(err, identity.ErrUnauthenticated) {
		return err
	}
	var bad *tls.CertificateVerificationError
	if errors.As(err, &bad) {
		return fmt.Errorf("%w: %w", identity.ErrUnauthenticated, plain(err))
	}
	return fmt.Errorf("%w: %w", identity.ErrUnavailable, plain(err))
}

// verdict records why an endpoint's SVID was refused. A fetch runs its handshakes in sequence, but the last one may
// outlive a cancelled fetch.
type verdict struct {
	mu  sync.Mutex
	err error
}

func (v *verdict) refused() error {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.err
}

func (v *verdict) record(err error) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.err = err
	return err
}

// tls returns the configuration that authenticates the endpoint. It has no session cache, so the newest bundle verifies
// each connection.
func (c *Client) tls(td spiffeid.TrustDomain, f *identity.Federation) (*tls.Config, *verdict, error) {
	conf, endpointCheck := Intermediate(), &verdict{}
	if f.Profile == identity.ProfileWeb {
		conf.RootCAs, conf.Time = c.cfg.WebRoots, c.cfg.Now
		return conf, endpointCheck, nil
	}
	want, err := spiffeid.FromString(f.EndpointID)
	if err != nil {
		return nil, nil, fmt.Errorf("%w: endpoint ID: %w", identity.ErrInvalid, err)
	}
	if f.Bundle == nil || len(f.Bundle.X509) == 0 {
		return nil, nil, fmt.Errorf("%w: cannot verify the bundle endpoint of %q, because no X.509 root of that "+
			"trust domain is stored. Get the bundle from its admins, and run: `countersign federation update %s "+
			"--bundle-file FILE`",
			identity.ErrPrecondition, f.TrustDomain, f.TrustDomain)
	}
	roots := x509bundle.New(td)
	for i, der := range f.Bundle.X509 {
		root, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, nil, fmt.Errorf("%w: X.509 authority %d of %q: %w",
				identity.ErrInvalid, i+1, f.TrustDomain, err)
		}
		roots.AddX509Authority(root)
	}
	conf.InsecureSkipVerify = true // an SVID has no host name: VerifyPeerCertificate verifies
	conf.VerifyPeerCertificate = func(raw [][]byte, _ [][]*x509.Certificate) error {
		return endpointCheck.record(verifyEndpoint(raw, roots, want, c.cfg.Now()))
	}
	return conf, endpointCheck, nil
}

func verifyEndpoint(raw [][]byte, roots *x509bundle.Bundle, want spiffeid.ID, now time.Time) error {
	if len(raw) == 0 {
		return errors.New("the bundle endpoint presented no certificate")
	}
	leaf, err := x509.ParseCertificate(raw[0])
	if err != nil {
		return fmt.Errorf("parsing the endpoint's certificate: %w", err)
	}
	id, err := x509svid.IDFromCert(leaf)
	if err != nil {
		return fmt.Errorf("the bundle endpoint's certificate is not an SVID: %w", plain(err))
	}
	if id != want { // checked before the chain, because an operator can fix this
		return fmt.Errorf("the bundle endpoint has the SPIFFE ID %s, expected %s",
			prose.Truncate(id.String(), 300), want)
	}
	if _, _, err := x509svid.ParseAndVerify(raw, roots, x509svid.WithTime(now)); err != nil {
		name := want.TrustDomain().Name()
		return fmt.Errorf("the endpoint's SVID does not verify against the stored bundle of %q. If its admins "+
			"replaced all roots, pass their new bundle to \"countersign federation update %s --bundle-file FILE\" "+
			"(or --invite). Cause: %w",
			name, name, plain(err))
	}
	return nil
}

// oneLine makes text safe to show on a terminal.
func oneLine(s string) string {
	return prose.Truncate(identity.Printable(s), 500)
}
