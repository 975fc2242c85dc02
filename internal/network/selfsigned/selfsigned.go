// Package selfsigned explains the certificate that a member presents while it has none from the cluster's CA.
package selfsigned

import (
	"crypto/x509"
	"errors"
)

var errNotReady = errors.New("the member presented a self-signed certificate, so it is probably not ready. This is " +
	"normal for a moment after a start or a suspend. If it continues, check the member's log")

// Explain returns the reason to report for a member's certificate that has failed verification with err. No CA pin or
// bundle can match a self-signed certificate, so advice to replace those would mislead.
func Explain(leaf *x509.Certificate, err error) error {
	if leaf.CheckSignature(leaf.SignatureAlgorithm, leaf.RawTBSCertificate, leaf.Signature) == nil {
		return errNotReady
	}
	return err
}
