package origin

import (
	"crypto/x509"
	"encoding/asn1"
	"slices"

	"countersign.io/countersign/identity"
)

// IssuerOID names the extension in which an ACME certificate carries its issuer's certificate. It is not critical. A
// request for revocation has no chain, and an issuer exists only in its member's memory.
func IssuerOID() asn1.ObjectIdentifier { return append(identity.AdminOnlyOID(), 3) }

// ChainOf returns an ACME certificate and the issuer that it carries, or nil. Nothing is verified.
func ChainOf(leaf *x509.Certificate) []*x509.Certificate {
	for _, e := range leaf.Extensions {
		if slices.Equal(e.Id, IssuerOID()) {
			if issuer, err := x509.ParseCertificate(e.Value); err == nil {
				return []*x509.Certificate{leaf, issuer}
			}
		}
	}
	return nil
}
