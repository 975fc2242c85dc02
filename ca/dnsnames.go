package ca

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"countersign.io/countersign/identity"
)

// maxCachedNames limits an issuer's cache of checked names. Names come from templates, so their number is
// unbounded.
const maxCachedNames = 4096

// nameRules decides which names an issuer may sign. Its chain may have name constraints, and one name outside them
// invalidates the whole certificate. Package x509 makes the decision, on a copy of the chain that has only the
// constraints and an untrusted key.
type nameRules struct {
	now                  time.Time
	key                  *ecdsa.PrivateKey
	last                 *x509.Certificate // the lowest certificate of the copy, which signs the trial leaves
	roots, intermediates *x509.CertPool
	constrained          []string // descriptions of the constraints, for messages
	verdicts             *lru.Cache[string, bool]
}

// newNameRules returns nil where no certificate of the chain constrains DNS names or IP addresses.
func newNameRules(chain []*x509.Certificate) (*nameRules, error) {
	says := func(c *x509.Certificate) bool {
		return len(c.PermittedDNSDomains)+len(c.ExcludedDNSDomains)+len(c.PermittedIPRanges)+len(c.ExcludedIPRanges) > 0
	}
	if !slices.ContainsFunc(chain, says) {
		return nil, nil
	}
	r := &nameRules{now: time.Now(), roots: x509.NewCertPool(), intermediates: x509.NewCertPool()}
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
			PermittedIPRanges:  c.PermittedIPRanges, ExcludedIPRanges: c.ExcludedIPRanges,
		}
		if r.last, err = r.sign(tmpl, i+1); err != nil {
			return nil, err
		}
		r.intermediates.AddCert(r.last)
		r.constrained = append(r.constrained, fmt.Sprintf("%s permits %s, excludes %s",
			c.Subject, listed(c.PermittedDNSDomains, c.PermittedIPRanges, "all"),
			listed(c.ExcludedDNSDomains, c.ExcludedIPRanges, "none")))
	}
	return r, nil
}

func listed(names []string, ranges []*net.IPNet, none string) string {
	names = slices.Clone(names)
	for _, r := range ranges {
		names = append(names, r.String())
	}
	if len(names) == 0 {
		return none
	}
	return strings.Join(names, " ")
}

// sign signs a certificate of the copy by the one before it.
func (r *nameRules) sign(tmpl *x509.Certificate, n int) (*x509.Certificate, error) {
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

// check returns an error for the first name that violates a constraint.
func (r *nameRules) check(iss identity.Issuance) error {
	if r == nil {
		return nil
	}
	for _, name := range iss.DNSNames {
		if err := r.try("DNS name", name, nil); err != nil {
			return err
		}
	}
	for _, a := range iss.IPAddresses {
		if err := r.try("IP address", a, net.ParseIP(a)); err != nil {
			return err
		}
	}
	name := iss.CommonName
	if ip := net.ParseIP(name); ip != nil || readsAsHost(name, len(iss.DNSNames) > 0) {
		return r.try("common name", strings.ToLower(name), ip)
	}
	return nil
}

// readsAsHost reports whether a verifier may apply DNS constraints to a common name, which package x509 does not.
// OpenSSL does so for a name with a dot. Java does so even for a single label, if the certificate has no DNS name.
func readsAsHost(name string, hasDNSNames bool) bool {
	if name == "" || strings.ContainsAny(name, ":@") {
		return false
	}
	return strings.Contains(name, ".") || !hasDNSNames && !strings.Contains(name, "_")
}

// try verifies a trial leaf with the IP address, or without one with the name as a DNS name.
func (r *nameRules) try(kind, name string, ip net.IP) error {
	key, tmpl := name, &x509.Certificate{DNSNames: []string{name}}
	if ip != nil {
		key, tmpl = "IP "+name, &x509.Certificate{IPAddresses: []net.IP{ip}}
	}
	good, known := r.verdicts.Get(key)
	if !known {
		leaf, err := r.sign(tmpl, -1)
		if err != nil {
			return fmt.Errorf("checking the %s %q against the name constraints: %w", kind, name, err)
		}
		_, err = leaf.Verify(x509.VerifyOptions{
			Roots: r.roots, Intermediates: r.intermediates, CurrentTime: r.now,
			KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
		})
		good = err == nil
		r.verdicts.Add(key, good)
	}
	if !good {
		return fmt.Errorf("%w: the name constraints of the upstream CA do not allow the %s %q, so clients would "+
			"reject the certificate. Remove the name, or change the constraints (%s)",
			identity.ErrInvalid, kind, name, strings.Join(r.constrained, "; "))
	}
	return nil
}

// CheckNames refuses the DNS names, IP addresses and common name of a request if a name constraint in this member's
// chain forbids one, because verifiers would reject the certificate. The error wraps identity.ErrInvalid. The result is
// nil while this member cannot sign. It also returns the error of Config.CheckX509ID.
func (c *CA) CheckNames(iss identity.Issuance) error {
	if err := c.checkAllowed(iss.ID); err != nil {
		return err
	}
	if is := c.state.Load().issuer; is != nil {
		return is.nameRules.check(iss)
	}
	return nil
}

// nameRules returns the rules of the authority's whole chain, starting at the root.
func (u *authority) nameRules() (*nameRules, error) {
	chain := []*x509.Certificate{u.root}
	for _, der := range slices.Backward(u.intermediates) {
		c, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, err
		}
		chain = append(chain, c)
	}
	return newNameRules(chain)
}
