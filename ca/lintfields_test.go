package ca

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"net/url"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

// wantFinding wants no finding if words is empty.
func wantFinding(t *testing.T, findings []Finding, words string) {
	t.Helper()
	err := asError(findings)
	if (err == nil) != (words == "") || (err != nil && !strings.Contains(err.Error(), words)) {
		t.Errorf("got the findings %v, want %q", findings, words)
	}
}

// Go refuses to encode or to parse many of these faults, so they are put into the parsed certificate.
func TestLintDoesNotRelyOnTheParser(t *testing.T) {
	type cert = x509.Certificate
	extension := func(c *cert, last int) *pkix.Extension { return (&linter{cert: c}).extension(2, 5, 29, last) }
	rsaKey := newRSA(t, 2048).Public()
	for name, c := range map[string]struct {
		kind  Kind
		fault func(*cert)
		want  string
	}{
		"version 1":              {KindLeaf, func(c *cert) { c.Version = 1 }, "version"},
		"no serial":              {KindLeaf, func(c *cert) { c.SerialNumber = nil }, "serial"},
		"negative serial":        {KindLeaf, func(c *cert) { c.SerialNumber.Neg(c.SerialNumber) }, "serial"},
		"uncritical constraints": {KindLeaf, func(c *cert) { extension(c, 19).Critical = false }, "basic constraints"},
		"invalid constraints":    {KindLeaf, func(c *cert) { c.BasicConstraintsValid = false }, "basic constraints"},
		"no parsed URI":          {KindLeaf, func(c *cert) { c.URIs = nil }, "one URI"},
		"no encoded URI":         {KindLeaf, func(c *cert) { extension(c, 17).Value = []byte{0x30, 0} }, "one URI"},
		"leaf without key ID":    {KindLeaf, func(c *cert) { c.AuthorityKeyId = nil }, "authority key"},
		"issuer without key ID":  {KindIssuer, func(c *cert) { c.AuthorityKeyId = nil }, "authority key"},
		"issuer of length 1":     {KindIssuer, func(c *cert) { c.MaxPathLen = 1 }, "path length"},
		"issuer of any length":   {KindIssuer, func(c *cert) { c.MaxPathLenZero = false }, "path length"},
		"authority of length 0":  {KindAuthority, func(c *cert) { c.MaxPathLen = 0 }, "path length"},
		"authority marked as 0":  {KindAuthority, func(c *cert) { c.MaxPathLenZero = true }, "path length"},
		"authority with RSA":     {KindAuthority, func(c *cert) { c.PublicKey = rsaKey }, "CA key"},
		"self-issued authority":  {KindAuthority, func(c *cert) { c.RawIssuer = c.RawSubject }, "must differ"},
		"unknown usage": {
			KindLeaf, func(c *cert) { c.UnknownExtKeyUsage = []asn1.ObjectIdentifier{{1, 2, 3}} }, "extended key usage",
		},
	} {
		t.Run(name, func(t *testing.T) {
			parsed := signed(t, c.kind, goodTemplate(c.kind), nil)
			c.fault(parsed)
			wantFinding(t, Lint(testTD(), parsed, c.kind), c.want)
		})
	}
}

func TestLintRequiresTheMarkOfAPerson(t *testing.T) {
	mark := func(critical bool) []pkix.Extension {
		return []pkix.Extension{{Id: identity.AdminOnlyOID(), Critical: critical, Value: asn1.NullBytes}}
	}
	for name, c := range map[string]struct {
		extensions []pkix.Extension
		want       string
	}{"marked": {mark(true), ""}, "not critical": {mark(false), "admin-only"}, "unmarked": {nil, "admin-only"}} {
		t.Run(name, func(t *testing.T) {
			template := goodTemplate(KindLeaf)
			template.URIs = []*url.URL{uri("spiffe://example.org/countersign/person/corp/ann/0a")}
			template.ExtraExtensions = c.extensions
			wantFinding(t, Lint(testTD(), signed(t, KindLeaf, template, nil), KindLeaf), c.want)
		})
	}
}

func TestLintOfADownstreamCA(t *testing.T) {
	for name, c := range map[string]struct {
		fault func(*x509.Certificate)
		want  string
	}{
		"no fault":        {func(*x509.Certificate) {}, ""},
		"a longer path":   {func(c *x509.Certificate) { c.MaxPathLen = 2 }, "path length"},
		"no SPIFFE ID":    {func(c *x509.Certificate) { c.URIs = nil }, "alternative name"},
		"a DNS name":      {func(c *x509.Certificate) { c.DNSNames = []string{"web"} }, "alternative name"},
		"a further usage": {func(c *x509.Certificate) { c.KeyUsage |= x509.KeyUsageDigitalSignature }, "key usage"},
	} {
		t.Run(name, func(t *testing.T) {
			template := goodTemplate(KindIssuer)
			template.MaxPathLen, template.MaxPathLenZero = 1, false
			c.fault(template)
			wantFinding(t, lintDownstream(testTD(), signed(t, KindIssuer, template, nil)), c.want)
		})
	}
}
