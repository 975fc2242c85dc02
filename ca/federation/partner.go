package federation

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/identity"
)

// partnerProtocol is offered, and never chosen, by a client that wants to be asked for its certificate. Other clients
// of a public port are not asked, as SPIFFE Federation demands in section 5.2.
const partnerProtocol = "countersign-partner"

// askPartners makes a port ask partners for their certificates, which PartnerOf verifies.
func askPartners(conf *tls.Config) {
	asking := conf.Clone()
	asking.MinVersion, asking.NextProtos = tls.VersionTLS13, []string{"http/1.1"}
	// A resumed session would stand for the client's certificate without proof of its key.
	asking.ClientAuth, asking.SessionTicketsDisabled = tls.RequestClientCert, true
	conf.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if slices.Contains(hello.SupportedProtos, partnerProtocol) {
			return asking, nil
		}
		return nil, nil
	}
}

// AsPartner returns a client for the port of a relationship's bundle endpoint. It authenticates the server as Fetch
// does, shows own, which is the SVID of our bundle endpoint, and follows no redirect. It keeps no connection.
func (c *Client) AsPartner(f identity.Federation, own *tls.Certificate) (*http.Client, error) {
	td, err := spiffeid.TrustDomainFromString(f.TrustDomain)
	if err = errors.Join(err, identity.CheckFederation(spiffeid.TrustDomain{}, &f)); err != nil {
		return nil, err
	}
	conf, _, err := c.tls(td, &f)
	if err != nil {
		return nil, err
	}
	conf.MinVersion, conf.NextProtos = tls.VersionTLS13, []string{"http/1.1", partnerProtocol}
	conf.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return own, nil }
	return &http.Client{
		Timeout:       c.cfg.Deadline,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		Transport: &http.Transport{
			Proxy: http.ProxyFromEnvironment, DialContext: c.cfg.Dial, TLSClientConfig: conf,
			TLSHandshakeTimeout: c.cfg.Deadline, DisableKeepAlives: true, DisableCompression: true,
			MaxResponseHeaderBytes: 64 << 10,
		},
	}, nil
}

// PartnerOf returns the trust domain whose members made a request with AsPartner. federated returns the bundle of a
// trust domain, or nil if there is no relationship. The error wraps identity.ErrUnauthenticated.
func PartnerOf(r *http.Request, federated func(trustDomain string) *identity.Bundle,
	now time.Time) (spiffeid.TrustDomain, error) {
	refuse := func(why string) (spiffeid.TrustDomain, error) {
		return spiffeid.TrustDomain{}, fmt.Errorf("%w: %s", identity.ErrUnauthenticated, why)
	}
	if r.TLS == nil || len(r.TLS.PeerCertificates) == 0 {
		return refuse("the client presented no certificate")
	}
	chain := r.TLS.PeerCertificates
	id, err := x509svid.IDFromCert(chain[0])
	td := id.TrustDomain()
	if want, _ := identity.BundleEndpointID(td); err != nil || id != want {
		return refuse("the client's certificate does not identify a member of a federated cluster. Only those " +
			"members may make this request")
	}
	bundle := federated(td.Name())
	if bundle == nil {
		return refuse("there is no federation with the client's trust domain")
	}
	roots := x509bundle.New(td)
	for _, der := range bundle.X509 {
		if root, err := x509.ParseCertificate(der); err == nil {
			roots.AddX509Authority(root)
		}
	}
	chain = identity.Anchored(chain, roots.X509Authorities())
	if _, _, err := x509svid.Verify(chain, roots, x509svid.WithTime(now)); err != nil {
		return refuse("the client's certificate does not verify against the bundle of its trust domain")
	}
	return td, nil
}
