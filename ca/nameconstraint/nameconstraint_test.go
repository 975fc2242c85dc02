package nameconstraint

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"strings"
	"testing"
)

// The predictions are tested in package chaintrial, which has real certificates.

func TestNamesAreNoHostNames(t *testing.T) {
	for _, base := range []string{"ca-1", "10.0.0.1", "example.org", strings.Repeat("a", 100)} {
		for _, got := range []string{IssuerName(base), AuthorityName(base)} {
			if len(got) > 64 || !strings.Contains(got, " ") || strings.Contains(got, ".") {
				t.Errorf("got the common name %q, want at most 64 bytes with a space and no dot", got)
			}
		}
	}
}

func FuzzRead(f *testing.F) {
	f.Add([]byte("\x30\x1d\xa0\x0d\x30\x0b\x82\x09.test.org\xa1\x0c\x30\x0a\x87\x08\x0a\x00\x00\x00\xff\x00\x00\x00"))
	f.Add([]byte("\x30\x16\xa1\x14\x30\x12\xa4\x10\x30\x0e\x31\x0c\x30\x0a\x06\x03\x55\x04\x03\x13\x03web"))
	f.Fuzz(func(t *testing.T, der []byte) {
		ca := &x509.Certificate{Extensions: []pkix.Extension{{Id: oidNameConstraints, Value: der}}}
		chain := Read([]*x509.Certificate{ca, ca, ca})
		for _, r := range chain.Check(&x509.Certificate{Subject: pkix.Name{CommonName: "web"}}) {
			if !strings.Contains(r.Reason, "the name constraint") {
				t.Errorf("got the reason %q, want it to name the constraint", r.Reason)
			}
		}
		r, _ := readRule(ca)
		for _, n := range r.excluded {
			if n.kind != kindIP && r.forbids(n) == "" { // an invalid network contains nothing
				t.Errorf("the excluded name %q is allowed, want it rejected", n)
			}
		}
	})
}
