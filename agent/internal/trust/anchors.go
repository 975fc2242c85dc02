package trust

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/agent/hostclock"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/selfsigned"
	"countersign.io/countersign/internal/parse/certfile"
)

// Anchors holds the trust anchors for verifying a member. The pin counts only at first contact. Later only the newest
// bundle counts, because a pin cannot be revoked.
type Anchors struct {
	Domain  spiffeid.TrustDomain // zero: any
	Bundles *Bundles             // nil: none yet
	// trust its keys even after expiry, like a pin: after a long absence the agent has no others
	AllowExpired bool
	Pin          string                   // empty: not to be used
	Roots        func() ([][]byte, error) // nil: none are published
	// Saved is the bundle from before a reboot, or nil. It is no anchor by itself. If it vouches for the member without
	// a compromised key, the path from an anchor may have one.
	Saved *Bundles
	// Compromised keys count neither as an anchor nor as a link of the chain. It may be nil.
	Compromised *distrust.List
	// Revoked reads the keys that are published as revoked, which join Compromised. It may be nil.
	Revoked func() ([][]byte, error)
	// Clock is the node's. It may be nil.
	Clock *hostclock.Clock
	// DomainFiles are the files in which Domain is saved. They only appear in an error.
	DomainFiles []string
}

// verify checks the chain that a member presented, leaf first, and returns the member's ID. It tolerates ordinary clock
// skew.
func (c Anchors) verify(certs []*x509.Certificate, now time.Time) (spiffeid.ID, error) {
	var none spiffeid.ID
	if len(certs) == 0 {
		return none, fmt.Errorf("%w: the server presented no certificate", identity.ErrUnauthenticated)
	}
	id, err := x509svid.IDFromCert(certs[0])
	if err != nil {
		return none, fmt.Errorf("%w: the server's certificate is not an X.509-SVID: %v",
			identity.ErrUnauthenticated, err)
	}
	if identity.RoleOf(id) != identity.RoleMember {
		return none, fmt.Errorf("%w: the server has the SPIFFE ID %s, so it is not a member of a CA cluster. Check "+
			"the server's address", identity.ErrUnauthenticated, id)
	}
	if !c.Domain.IsZero() && id.TrustDomain() != c.Domain {
		return none, fmt.Errorf("%w: the server has the SPIFFE ID %s, which is not in trust domain %q%s",
			identity.ErrUnauthenticated, id, c.Domain, c.moveAdvice())
	}
	if c.Revoked != nil {
		published, err := c.Revoked()
		if err != nil {
			return none, err
		}
		known := c.Compromised.Hashes()
		c.Compromised = new(distrust.List) // the agent's own list keeps only what members have told it
		c.Compromised.Add(slices.Concat(published, known)...)
	}
	now = clock.VerifyTime(certs[0].NotBefore, now)
	shown := certs
	certs = append(certs[:1:1], slices.DeleteFunc(slices.Clone(certs[1:]), c.Compromised.HasCertificate)...)
	if c.Saved != nil && c.Saved.leadsTo(certs, now) {
		certs, c.Compromised = shown, nil
	}
	opts := x509.VerifyOptions{
		Intermediates: certfile.PoolOf(certs[1:]), CurrentTime: now,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	why := errors.New("the agent has no CA pin or trust bundle to verify the server's certificate")
	if c.Bundles != nil {
		opts.Roots = c.Bundles.roots
		if why = c.verifyChain(certs[0], opts); why == nil {
			return id, nil
		}
		if c.AllowExpired && c.Bundles.leadsTo(certs, now) {
			return id, nil
		}
	}
	if c.Pin != "" {
		if opts.Roots, why = PinnedRoots(certs[1:], c.Pin, now); why == nil {
			why = c.verifyChain(certs[0], opts)
		}
		if why == nil {
			return id, nil
		}
	}
	if c.Roots != nil {
		if opts.Roots, err = publishedRoots(c.Roots); err != nil {
			return none, err
		}
		if why = c.verifyChain(certs[0], opts); why == nil {
			return id, nil
		}
	}
	if len(certs) < len(shown) {
		why = errCompromised
	} else if _, unknown := errors.AsType[x509.UnknownAuthorityError](why); unknown {
		why = fmt.Errorf("%w. %s", why, newPinAdvice)
	}
	return none, fmt.Errorf("%w: cannot verify the server %s: %v%s",
		identity.ErrUnauthenticated, id, selfsigned.Explain(certs[0], why), clock.Hint(certs[0], now))
}

// moveAdvice says how to leave a saved trust domain. The server is not verified, so the advice is conditional.
func (c Anchors) moveAdvice() string {
	if len(c.DomainFiles) == 0 {
		return ""
	}
	return ". If you mean to move this machine to that cluster, stop the agent, delete " +
		strings.Join(c.DomainFiles, " and ") + ", and start it with a new join token"
}

const newPinAdvice = "The cluster may have replaced a compromised root, or been recreated, while this agent was " +
	"offline. If so, give the agent a new join token, or the CA pin that \"countersign bundle show\" prints"

var errCompromised = errors.New("the certificate chain contains a CA key that was revoked as compromised, or a " +
	"revoked intermediate CA. If the cluster was restored from a backup, follow the steps for that " +
	"(docs/fix/stolen-authority.md#restore-a-backup-from-before-the-theft). " +
	"Otherwise, check that the server really is a member")

// verifyChain requires a chain without a compromised key.
func (c Anchors) verifyChain(leaf *x509.Certificate, opts x509.VerifyOptions) error {
	chains, err := leaf.Verify(opts)
	if err != nil {
		return err
	}
	if c.Compromised.CheckChains(chains) == nil {
		return nil
	}
	return errCompromised
}

// leadsTo reports whether the keys of the bundle's authorities vouch for the chain, whose own certificates may have
// ended.
func (t *Bundles) leadsTo(certs []*x509.Certificate, now time.Time) bool {
	authorities, err := ParseChain(t.Own.X509)
	if err != nil {
		return false
	}
	for _, a := range authorities {
		opts := x509.VerifyOptions{
			Roots:         certfile.PoolOf(node.PinnedRoots(certs[1:], node.Pin(a.RawSubjectPublicKeyInfo), now)),
			Intermediates: certfile.PoolOf(certs[1:]), CurrentTime: now,
			KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
		}
		if _, err := certs[0].Verify(opts); err == nil {
			return true
		}
	}
	return false
}

// publishedRoots returns the authorities that are published now.
func publishedRoots(read func() ([][]byte, error)) (*x509.CertPool, error) {
	ders, err := read()
	if err != nil {
		return nil, fmt.Errorf("reading the published bundle: %w", err)
	}
	certs, err := ParseChain(ders)
	if err != nil {
		return nil, fmt.Errorf("%w: cannot read the CA certificates of the published bundle: %v",
			identity.ErrInvalid, err)
	}
	if len(certs) == 0 {
		return nil, fmt.Errorf("%w: the published bundle has no CA certificates", identity.ErrInvalid)
	}
	for _, c := range certs {
		if !c.IsCA {
			return nil, fmt.Errorf("%w: the published bundle has a certificate that is not a CA certificate (%s)",
				identity.ErrInvalid, c.Subject)
		}
	}
	return certfile.PoolOf(certs), nil
}

// PinnedRoots returns the CA certificates among those presented that the pin vouches for: see node.PinnedRoots.
func PinnedRoots(certs []*x509.Certificate, pin string, now time.Time) (*x509.CertPool, error) {
	if trusted := node.PinnedRoots(certs, pin, now); len(trusted) > 0 {
		return certfile.PoolOf(trusted), nil
	}
	return nil, fmt.Errorf("none of the server's CA certificates matches the CA pin %s. The server or the pin is "+
		"wrong, or that CA was retired. Set ca_pin to the pin that \"countersign bundle show\" prints, or use a new "+
		"join token, which includes the pin", pin)
}

// ClientTLS verifies the member by c and shows what own returns, or no certificate if own is nil.
func ClientTLS(c func() Anchors, own func() *AgentSVID) *tls.Config {
	return &tls.Config{
		MinVersion:         tls.VersionTLS13,
		NextProtos:         []string{"h2"},
		InsecureSkipVerify: true, // the name is a SPIFFE ID: VerifyConnection checks chain and ID
		VerifyConnection: func(cs tls.ConnectionState) error {
			anchors := c()
			_, err := anchors.verify(cs.PeerCertificates, anchors.Clock.Now())
			return err
		},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			if own == nil {
				return &tls.Certificate{}, nil
			}
			o := own()
			if o == nil {
				return nil, fmt.Errorf("%w: the agent has no SVID", identity.ErrUnavailable)
			}
			return o.TLS, nil
		},
	}
}
