package ca

import (
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

// maxVouched limits the cross-certificates that link earlier roots to the current one. Every handshake of a member
// carries them.
const maxVouched = 4

// Vouch cross-signs the next authority's key with the old self-signed authority, for clients that have pinned only the
// old key or an earlier one. The result belongs in the record's Vouched field. It is in no bundle, and in no SVID's
// chain but those of members, bundle endpoints and ACME clients.
// signer is the old authority's key. Errors wrap identity.ErrInvalid unless both are self-signed x509 authorities.
func Vouch(old *identity.Authority, signer crypto.Signer, next *identity.Authority, now time.Time) ([][]byte, error) {
	fail := func(err error) ([][]byte, error) {
		return nil, fmt.Errorf("authority %s cannot cross-sign authority %s: %w", old.ID, next.ID, err)
	}
	parent, err := x509.ParseCertificate(old.Cert)
	if err != nil {
		return fail(fmt.Errorf("%w: parsing the old certificate: %v", identity.ErrInvalid, err))
	}
	fresh, err := x509.ParseCertificate(next.Cert)
	if err != nil {
		return fail(fmt.Errorf("%w: parsing the new certificate: %v", identity.ErrInvalid, err))
	}
	if len(old.Roots)+len(next.Roots) > 0 {
		return fail(fmt.Errorf("%w: cannot cross-sign the new CA, because cross-signing is not supported with an "+
			"upstream CA. Clients must trust the upstream's roots instead", identity.ErrInvalid))
	}
	tmpl := &x509.Certificate{
		SerialNumber: newSerial(), Subject: fresh.Subject, SubjectKeyId: fresh.SubjectKeyId, URIs: fresh.URIs,
		NotBefore: now.Add(-backdate).UTC().Truncate(time.Second), NotAfter: fresh.NotAfter,
		KeyUsage: x509.KeyUsageCertSign, BasicConstraintsValid: true, IsCA: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, parent, fresh.PublicKey, signer) // it verifies the signature
	if err != nil {
		return fail(err)
	}
	before := old.Vouched
	if len(before) == 0 {
		before = [][]byte{old.Cert}
	}
	out := [][]byte{der}
	for i, links := 0, 1; i < len(before) && links < maxVouched; i++ {
		stop := isStop(before[i])
		if !stop {
			links++
		}
		if !stop || links < maxVouched-1 { // the last needs none
			out = append(out, before[i])
		}
	}
	return firstBytes(out, identity.MaxVouchedBytes), nil
}

// firstBytes returns as many of the first certificates as fit into limit, without a stop at the end.
func firstBytes(chain [][]byte, limit int) [][]byte {
	for i, der := range chain {
		limit -= len(der)
		if limit >= 0 {
			continue
		}
		if i > 0 && isStop(chain[i-1]) {
			i--
		}
		return chain[:i]
	}
	return chain
}
