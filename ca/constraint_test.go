package ca

import (
	"crypto/x509"
	"encoding/asn1"
	"testing"

	"countersign.io/countersign/identity"
)

// TestNameConstraint looks at a leaf's chain and at a downstream authority: a critical extension that a verifier does
// not know makes it refuse the chain.
func TestNameConstraint(t *testing.T) {
	for _, wanted := range []bool{false, true} {
		r := newRig(t)
		u := newAbove(t, r.clock.now)
		for name, a := range map[string]identity.Authority{"own root": r.x, "below an upstream": r.mustUnder(t, u)} {
			c, err := New(Config{TrustDomain: r.td, MemberName: "m1", Now: r.clock.now, NameConstraint: wanted})
			if err != nil {
				t.Fatal(err)
			}
			if err := c.SetAuthorities([]identity.Authority{a}, r.vault.open); err != nil {
				t.Fatal(err)
			}
			issuer := parse(t, c.IssuerChain()[0])
			below, _, err := c.SignDownstream(workload(), newP256(t).Public(), 0)
			if err != nil {
				t.Fatal(err)
			}
			for what, cert := range map[string]*x509.Certificate{"issuer": issuer, "authority below": parse(t, below)} {
				if Constrained(r.td, cert) != wanted {
					t.Errorf("%s, %s: constrained: %t, wanted: %t", name, what, !wanted, wanted)
				}
				for _, e := range cert.Extensions {
					// key usage, basic constraints
					known := e.Id.Equal(asn1.ObjectIdentifier{2, 5, 29, 15}) ||
						e.Id.Equal(asn1.ObjectIdentifier{2, 5, 29, 19})
					if e.Critical && !known && !wanted {
						t.Errorf("%s, %s: critical extension %v, which some verifier may not know", name, what, e.Id)
					}
				}
			}
		}
	}
}
