package ca

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"countersign.io/countersign/identity"
)

// maxCachedNames limits an issuer's cache of checked DNS names. Names come from templates, so their number is
// unbounded.
const maxCachedNames = 4096

// dnsRules decides which DNS names an issuer may sign. Its chain may have name constraints, and one name outside them
// invalidates the whole certificate. Package x509 makes the decision, on a copy of the chain that has only the
// constraints and an untrusted key.
type dnsRules struct {
	now                  time.Time
	key                  *ecdsa.PrivateKey
	last                 *x509.Certificate // the lowest certificate of the copy, which signs the trial leaves
	roots, intermediates *x509.CertPool
	constrained          []string // descriptions of the constraints, for messages
	verdicts             *lru.Cache[string, bool]
}

// newDNSRules returns nil where no certificate of the chain constrains DNS names.
func newDNSRules(chain []*x509.Certificate) (*dnsRules, error) {
	says := func(c *x509.Certificate) bool { return len(c.PermittedDNSDomains)+len(c.ExcludedDNSDomains) > 0 }
	if !slices.ContainsFunc(chain, says) {
		return nil, nil
	}
	r := &dnsRules{now: time.Now(), roots: x509.NewCertPool(), intermediates: x509.NewCertPool()}
	var err error
	if r.verdicts, err = lru.New[string, bool](maxCachedNames); err != nil {
		return nil, err
	}
	if r.key, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader); err != nil {
		return nil, err
	}
	if r.last, err = r.sign(&x509.Certificate{IsCA: true}, 0); err != nil {
		return nil, err
	}
	r.roots.AddCert(r.last)
	for i, c := range chain {
		if !says(c) {
			continue
		}
		tmpl := &x509.Certificate{
			IsCA: true, PermittedDNSDomainsCritical: true, PermittedDNSDomains: c.PermittedDNSDomains,
			ExcludedDNSDomains: c.ExcludedDNSDomains,
		}
		if r.last, err = r.sign(tmpl, i+1); err != nil {
			return nil, err
		}
		r.intermediates.AddCert(r.last)
		r.constrained = append(r.constrained, fmt.Sprintf("%s permits %s, excludes %s",
			c.Subject, listed(c.PermittedDNSDomains, "all"), listed(c.ExcludedDNSDomains, "none")))
	}
	return r, nil
}

func listed(names []string, none string) string {
	if len(names) == 0 {
		return none
	}
	return strings.Join(names, " ")
}

// sign signs a certificate of the copy by the one before it.
func (r *dnsRules) sign(tmpl *x509.Certificate, n int) (*x509.Certificate, error) {
	tmpl.SerialNumber, tmpl.Subject = newSerial(), pkix.Name{CommonName: strconv.Itoa(n)}
	tmpl.NotBefore, tmpl.NotAfter, tmpl.BasicConstraintsValid = r.now.Add(-time.Hour), r.now.Add(time.Hour), true
	if tmpl.IsCA {
		tmpl.KeyUsage = x509.KeyUsageCertSign
	}
	parent := r.last
	if parent == nil {
		parent = tmpl
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, parent, r.key.Public(), r.key)
	if err != nil {
		return nil, err
	}
	return x509.ParseCertificate(der)
}

// checkNames returns an error for the first name that violates a constraint.
func (r *dnsRules) checkNames(names []string) error {
	if r == nil {
		return nil
	}
	for _, name := range names {
		good, known := r.verdicts.Get(name)
		if !known {
			leaf, err := r.sign(&x509.Certificate{DNSNames: []string{name}}, -1)
			if err != nil {
				return fmt.Errorf("trying the DNS name %q: %w", name, err)
			}
			_, err = leaf.Verify(x509.VerifyOptions{
				Roots: r.roots, Intermediates: r.intermediates, CurrentTime: r.now,
				KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
			})
			good = err == nil
			r.verdicts.Add(name, good)
		}
		if !good {
			return fmt.Errorf("%w: the authorities above this trust domain do not allow the DNS name %q, "+
				"and nobody would accept a certificate with it: leave it out, or have them allow it (%s)",
				identity.ErrInvalid, name, strings.Join(r.constrained, "; "))
		}
	}
	return nil
}

// CheckDNSNames refuses names that a name constraint in this member's chain forbids, because verifiers would reject a
// certificate with any of them. The error wraps identity.ErrInvalid. The result is nil while this member cannot sign.
func (c *CA) CheckDNSNames(names []string) error {
	if is := c.state.Load().issuer; is != nil {
		return is.dnsRules.checkNames(names)
	}
	return nil
}

// dnsRules returns the rules of the authority's whole chain, starting at the root.
func (u *authority) dnsRules() (*dnsRules, error) {
	chain := []*x509.Certificate{u.root}
	for _, der := range slices.Backward(u.intermediates) {
		c, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, err
		}
		chain = append(chain, c)
	}
	return newDNSRules(chain)
}
