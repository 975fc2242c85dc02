package ca

import (
	"crypto/x509"
	"errors"
	"net"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

// TestDNSNamesOutside issues below authorities that permit and exclude DNS names.
func TestDNSNamesOutside(t *testing.T) {
	r := newRig(t)
	if err := r.CheckNames(identity.Issuance{DNSNames: []string{"anything.example"}}); err != nil {
		t.Errorf("without an upstream: %v", err)
	}
	u := newAbove(t, r.clock.now, func(root, mid *x509.Certificate) {
		root.PermittedDNSDomains, root.PermittedDNSDomainsCritical = []string{"acme.example", "acme.test"}, true
		mid.PermittedDNSDomains, mid.PermittedDNSDomainsCritical = []string{"acme.example"}, true
		mid.ExcludedDNSDomains = []string{"secret.acme.example"}
	})
	if err := r.set(r.mustUnder(t, u), r.j); err != nil {
		t.Fatal(err)
	}
	for name, good := range map[string]bool{
		"acme.example": true, "db.acme.example": true, "db.acme.test": false, "other.example": false,
		"notacme.example":     false,
		"secret.acme.example": false, "db.secret.acme.example": false, "notsecret.acme.example": true,
	} {
		for range 2 { // the second pass hits the cache
			req := r.request(t)
			req.DNSNames = []string{"web.acme.example", name}
			p, err := r.PrepareX509(req)
			if (err == nil) != good || (r.CheckNames(req) == nil) != good {
				t.Errorf("%s: %v", name, err)
			}
			if err != nil {
				if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), `"`+name+`"`) ||
					!strings.Contains(err.Error(), "permits acme.example") {
					t.Errorf("%s: the error does not say what and why: %v", name, err)
				}
				continue
			}
			svid, err := p.Issue()
			if err != nil {
				t.Fatal(err)
			}
			if err := r.state.Load().issuer.authority.verifyLeaf(r.clock.now(), parse(t, svid.Chain[0]),
				parse(t, svid.Chain[1])); err != nil {
				t.Errorf("%s: what was issued does not verify: %v", name, err)
			}
		}
	}
}

// TestSubjectOutside applies the constraints of an upstream to IP addresses and to common names.
func TestSubjectOutside(t *testing.T) {
	r := newRig(t)
	u := newAbove(t, r.clock.now, func(root, mid *x509.Certificate) {
		root.PermittedDNSDomains = []string{"acme.example"}
		mid.PermittedIPRanges = []*net.IPNet{{IP: net.IP{10, 0, 0, 0}, Mask: net.CIDRMask(8, 32)}}
		mid.ExcludedIPRanges = []*net.IPNet{{IP: net.IP{10, 9, 0, 0}, Mask: net.CIDRMask(16, 32)}}
	})
	if err := r.set(r.mustUnder(t, u), r.j); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		name, dns, address string
		good               bool
	}{
		{"", "", "10.0.0.7", true}, {"", "", "10.9.0.7", false}, {"", "", "192.0.2.7", false},
		{"", "", "fd00::7", false}, {"10.0.0.7", "", "", true}, {"192.0.2.7", "", "", false},
		{"DB.acme.example", "", "", true}, {"db.other.example", "db.acme.example", "", false},
		{"db", "", "", false}, {"db", "db.acme.example", "", true}, {"app_db", "", "", true},
		{"db@other.example", "", "", true}, {"a,O=b", "db.acme.example", "", false},
	} {
		req := r.request(t)
		req.CommonName, req.DNSNames, req.IPAddresses = c.name, strings.Fields(c.dns), strings.Fields(c.address)
		if _, err := r.PrepareX509(req); (err == nil) != c.good || err != nil && !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}
