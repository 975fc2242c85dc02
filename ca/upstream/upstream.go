// Package upstream implements the upstream authorities that can sign a trust domain's authority: files on disk, the PKI
// engine of Vault or OpenBao, another Countersign cluster of the same trust domain, and Google's Certificate Authority
// Service (build tag gcp). Each signs a request for an intermediate certificate authority and reports its roots. None
// is trusted to be correct: package ca verifies what they sign. docs/operate/upstream-ca.md says what each needs.
package upstream

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/task/retry"
)

const (
	// pollEvery is the interval for polling the roots of an upstream that cannot push them. It also limits how long an
	// outage goes unnoticed.
	pollEvery = 15 * time.Second
	// maxPEM bounds a file or an answer with certificates, in bytes.
	maxPEM          = 1 << 20
	maxCertificates = 32
	// pathLength is the path length of a signed authority if the upstream sets no limit. It leaves room for the
	// members' issuers, and for a downstream cluster with its issuers.
	pathLength = 2
)

// parsePEM is decodePEM for certificates that must all be readable.
func parsePEM(what string, raw []byte) ([]*x509.Certificate, error) {
	ders, err := decodePEM(what, raw)
	if err != nil {
		return nil, err
	}
	out := make([]*x509.Certificate, len(ders))
	for i, der := range ders {
		if out[i], err = x509.ParseCertificate(der); err != nil {
			return nil, fmt.Errorf("%w: certificate %d of %s: %v", identity.ErrInvalid, i+1, what, err)
		}
	}
	return out, nil
}

// decodePEM reads certificates and nothing else: a private key next to them would be a mistake that the operator
// should hear of.
func decodePEM(what string, raw []byte) ([][]byte, error) {
	if len(raw) > maxPEM {
		return nil, fmt.Errorf("%w: %s has more than %d bytes", identity.ErrInvalid, what, maxPEM)
	}
	blocks, err := certfile.Passing(certfile.Blocks(raw))
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %v", identity.ErrInvalid, what, err)
	}
	var out [][]byte
	for _, block := range blocks {
		if block.Type != "CERTIFICATE" {
			return nil, fmt.Errorf("%w: %s contains a %q PEM block, but must contain only certificates",
				identity.ErrInvalid, what, block.Type)
		}
		out = append(out, block.Bytes)
		if len(out) > maxCertificates {
			return nil, fmt.Errorf("%w: %s holds more than %d certificates", identity.ErrInvalid, what, maxCertificates)
		}
	}
	if len(out) == 0 {
		return nil, fmt.Errorf("%w: %s holds no PEM certificate", identity.ErrInvalid, what)
	}
	return out, nil
}

// selfSigned reports whether c is a root. A root is trusted for its key, so its own signature may be by SHA-1 or MD5,
// as many old ones are, or by RSA-PSS with a salt of any length. Go does not check such a signature: the key IDs then
// tell a root from a certificate with the same name that the previous key signed.
func selfSigned(c *x509.Certificate) bool {
	if !c.IsCA || !bytes.Equal(c.RawIssuer, c.RawSubject) {
		return false
	}
	err := c.CheckSignatureFrom(c)
	if _, old := errors.AsType[x509.InsecureAlgorithmError](err); old || errors.Is(err, x509.ErrUnsupportedAlgorithm) {
		return len(c.AuthorityKeyId) == 0 || bytes.Equal(c.AuthorityKeyId, c.SubjectKeyId)
	}
	return err == nil
}

// split separates intermediates from roots, and returns both in DER without duplicates.
func split(certs []*x509.Certificate) (chain, roots [][]byte) {
	for _, c := range certs {
		to := &chain
		if selfSigned(c) {
			to = &roots
		}
		if !slices.ContainsFunc(*to, func(der []byte) bool { return bytes.Equal(der, c.Raw) }) {
			*to = append(*to, c.Raw)
		}
	}
	return chain, roots
}

// poll fetches the roots at once, on each wake-up and every pollEvery. It reports changes and errors.
func poll(ctx context.Context, wake <-chan struct{}, roots func(context.Context) ([][]byte, error),
	report func(*identity.Above, error)) {
	var last [][]byte
	for failed := true; ; {
		got, err := roots(ctx)
		if ctx.Err() != nil {
			return
		}
		if err == nil && len(got) == 0 {
			err = fmt.Errorf("%w: the upstream CA returned no root certificate", identity.ErrInvalid)
		}
		switch {
		case err != nil:
			report(nil, err)
			failed = true
		case failed || !slices.EqualFunc(got, last, bytes.Equal):
			report(&identity.Above{Foreign: identity.Foreign{Source: identity.SourceUpstream, X509: got}}, nil)
			failed, last = false, got
		}
		if !retry.SleepOrWake(ctx, pollEvery, wake) {
			return
		}
	}
}
