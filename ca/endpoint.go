package ca

import (
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/netip"
	"sync"
	"time"

	"countersign.io/countersign/identity"
)

// endpoint is the certificate of the bundle endpoint, made when it is first asked for.
type endpoint struct {
	mu      sync.Mutex
	under   *issuer // the issuer that signed it
	tls     *tls.Certificate
	renewAt time.Time
	cross   int // the number of cross-certificates in its chain
}

// EndpointCertificate returns the TLS certificate of this member's bundle endpoint: an X.509-SVID of the ID that all
// members' endpoints have (identity.BundleEndpointID), and its intermediates. It is reissued at half-life and with each
// new issuer, so ask for each handshake. The error wraps identity.ErrUnavailable. The value is shared: do not modify
// it.
//
// Its chain goes on to the earlier roots that are neither tainted nor expired, for partners that missed a rotation.
func (c *CA) EndpointCertificate() (*tls.Certificate, error) {
	return c.endpointCertificate(&c.endpoint, "")
}

// HostCertificate is EndpointCertificate for clients that verify a host's DNS name or IP address, which must be the
// same in every call. Its chain goes on to earlier roots, so that a client that has missed a rotation still connects.
func (c *CA) HostCertificate(host string) (*tls.Certificate, error) {
	return c.endpointCertificate(&c.host, host)
}

func (c *CA) endpointCertificate(e *endpoint, host string) (*tls.Certificate, error) {
	now, st := c.cfg.Now(), c.state.Load()
	is, err := st.x509(now)
	if err != nil {
		return nil, err
	}
	tainted := st.tainted
	if host != "" {
		// A taint without a compromise leaves the cross-certificates, and the clients must still connect to renew.
		tainted = nil
	}
	cross := is.authority.liveCross(now, tainted)
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.under == is && e.cross == len(cross) && now.Before(e.renewAt) && !now.Before(e.tls.Leaf.NotBefore) {
		return e.tls, nil
	}
	cert, err := c.makeEndpoint(now, is, host)
	if err != nil {
		return nil, fmt.Errorf("creating the certificate of %s: %w", cmp.Or(host, "the bundle endpoint"), err)
	}
	cert.Certificate = append(cert.Certificate, chainOf(cross)...)
	e.under, e.tls, e.cross, e.renewAt = is, cert, len(cross), halfLife(now, cert.Leaf.NotAfter)
	return cert, nil
}

func (c *CA) makeEndpoint(now time.Time, is *issuer, host string) (*tls.Certificate, error) {
	id, err := identity.BundleEndpointID(c.cfg.TrustDomain)
	if err != nil {
		return nil, err
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("generating the key: %w", err)
	}
	iss := identity.Issuance{ID: id, PublicKey: key.Public()}
	if _, err := netip.ParseAddr(host); err == nil {
		iss.IPAddresses = []string{host}
	} else if host != "" {
		iss.DNSNames = []string{host}
	}
	p, err := c.prepareX509(now, is, iss, identity.MaxX509TTL)
	if err != nil {
		return nil, err
	}
	der, err := is.sign(p.tbs)
	if err != nil {
		return nil, err
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("parsing the signed certificate: %w", err)
	}
	if err := is.authority.verifyLeaf(now, leaf, is.cert); err != nil {
		return nil, fmt.Errorf("verifying the signed certificate: %w", err)
	}
	return &tls.Certificate{Certificate: is.chain(der), PrivateKey: key, Leaf: leaf}, nil
}
