// Package plaincert verifies the usual SVID, a leaf under an unrestricted ECDSA issuer, faster than crypto/x509.
package plaincert

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"math/big"
	"slices"
	"time"

	"golang.org/x/crypto/cryptobyte"
	casn1 "golang.org/x/crypto/cryptobyte/asn1"

	"countersign.io/countersign/internal/fixedkey"
)

// IsIssuer reports whether a CA's certificate restricts its leaves by nothing but its lifetime.
func IsIssuer(c *x509.Certificate) bool {
	nameConstraints := func(e pkix.Extension) bool { return e.Id.Equal(asn1.ObjectIdentifier{2, 5, 29, 30}) }
	return c.IsCA && c.KeyUsage&x509.KeyUsageCertSign != 0 && len(c.UnhandledCriticalExtensions) == 0 &&
		!slices.ContainsFunc(c.Extensions, nameConstraints)
}

// Signed reports whether a plain issuer has signed the leaf with ECDSA and both are valid now. It accepts only
// what x509.Certificate.Verify accepts, and is faster in a burst. That method decides about everything else.
func Signed(v *fixedkey.Verifier, issuer, leaf *x509.Certificate, now time.Time) bool {
	valid := func(c *x509.Certificate) bool { return !now.Before(c.NotBefore) && !now.After(c.NotAfter) }
	key, ok := issuer.PublicKey.(*ecdsa.PublicKey)
	if !ok || leaf.SignatureAlgorithm != x509.ECDSAWithSHA256 || !bytes.Equal(leaf.RawIssuer, issuer.RawSubject) ||
		len(leaf.UnhandledCriticalExtensions) > 0 || leaf.RequireExplicitPolicyZero || !valid(issuer) || !valid(leaf) {
		return false
	}
	var r, s big.Int
	in, numbers := cryptobyte.String(leaf.Signature), cryptobyte.String(nil)
	return in.ReadASN1(&numbers, casn1.SEQUENCE) && in.Empty() &&
		numbers.ReadASN1Integer(&r) && numbers.ReadASN1Integer(&s) && numbers.Empty() &&
		v.Verify(key, sha256.Sum256(leaf.RawTBSCertificate), &r, &s)
}
