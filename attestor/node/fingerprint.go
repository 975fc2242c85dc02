package node

// This file holds what agents and members must agree on about a node's certificate.

import (
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
)

// X509PopFingerprint returns the last segment of the ID of an agent that attests with the certificate. It leaves out
// the signature, because a banned agent could alter an ECDSA signature and return under a new ID.
func X509PopFingerprint(leaf *x509.Certificate) string {
	sum := sha256.Sum256(leaf.RawTBSCertificate)
	return hex.EncodeToString(sum[:])
}
