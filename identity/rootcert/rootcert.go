// Package rootcert compares root certificates by their public keys.
//
// A CA extends its root by issuing another certificate for the same key and subject. Everything that the root has
// signed verifies under both certificates, so the root has neither been lost nor stolen when the first one leaves a
// bundle. Compare the bytes only to find out whether a certificate still has to be distributed, renewed or removed.
package rootcert

import (
	"bytes"
	"crypto/x509"
	"slices"
)

// Same reports whether two certificates are of one root, which means that they verify the same chains. That takes the
// subject as well as the key, because a verifier finds a root by its name.
func Same(a, b *x509.Certificate) bool {
	return sameKey(a, b) && bytes.Equal(a.RawSubject, b.RawSubject)
}

func sameKey(a, b *x509.Certificate) bool {
	return bytes.Equal(a.RawSubjectPublicKeyInfo, b.RawSubjectPublicKeyInfo)
}

// In reports whether one of the certificates is the Same as root. All are in DER.
func In(root []byte, certs ...[]byte) bool { return matchesAny(root, certs, Same) }

// KeyIn reports whether one of the certificates has the key of root, under any name. All are in DER. Decisions about a
// theft need this comparison, because it is the key that is stolen and rejected.
func KeyIn(root []byte, certs ...[]byte) bool { return matchesAny(root, certs, sameKey) }

// matchesAny lets a certificate that cannot be parsed match only its own bytes.
func matchesAny(root []byte, certs [][]byte, match func(a, b *x509.Certificate) bool) bool {
	if slices.ContainsFunc(certs, func(der []byte) bool { return bytes.Equal(der, root) }) {
		return true
	}
	wanted, err := x509.ParseCertificate(root)
	if err != nil {
		return false
	}
	return slices.ContainsFunc(certs, func(der []byte) bool {
		c, err := x509.ParseCertificate(der)
		return err == nil && match(wanted, c)
	})
}
