package ca

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"net/url"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
)

// CheckUpstreamSigner predicts whether SVIDs would verify below an authority that signer has signed, and returns the
// root at which their chain would end. chain and roots are as Upstream.Sign returns them, so one of them has signer.
//
// It needs no signature of the upstream. In the parsed copies of signer, a throwaway key takes the place of the real
// one. Their signed bytes stay as they are, so the verifier checks the real chain with all its constraints, and the
// test certificates are worthless outside this function.
func CheckUpstreamSigner(td spiffeid.TrustDomain, signer *x509.Certificate, chain, roots [][]byte,
	now time.Time) (*x509.Certificate, error) {
	if err := checkDates(signer, now, fmt.Sprintf("the signing certificate (%s)", signer.Subject)); err != nil {
		return nil, err
	}
	if live, _, _ := identity.LiveRoots(roots, now); len(live) > 0 {
		roots = live
	}
	roots, leftOut := UsableRoots(roots, true) // whether the cluster accepts ML-DSA depends on its state
	if len(roots) == 0 && leftOut != nil {
		return nil, leftOut
	}
	between, err := parseMany("the chain", chain, maxChain)
	if err != nil {
		return nil, err
	}
	anchors, err := parseMany("the roots", roots, maxRoots)
	if err != nil {
		return nil, err
	}
	if err := checkChain(between); err != nil {
		return nil, err
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	standIn := new(*signer)
	for _, c := range slices.Concat(between, anchors, []*x509.Certificate{standIn}) {
		if bytes.Equal(c.RawSubjectPublicKeyInfo, signer.RawSubjectPublicKeyInfo) {
			c.PublicKey, c.PublicKeyAlgorithm = key.Public(), x509.ECDSA
		}
	}
	below, err := signTestChain(td, standIn, key, now)
	if err != nil {
		return nil, fmt.Errorf("signing a test certificate: %w", err)
	}
	var chains [][]*x509.Certificate
	for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
		chains, err = below[len(below)-1].Verify(x509.VerifyOptions{
			Roots: certfile.PoolOf(anchors), Intermediates: certfile.PoolOf(slices.Concat(between, below)),
			CurrentTime: now,
			KeyUsages:   []x509.ExtKeyUsage{usage},
		})
		if err != nil {
			err = explainChainError(td, "the signing certificate does not lead to the upstream CA's roots", err)
			return nil, withLeftOut(err, leftOut)
		}
	}
	best := bestChain(chains)
	return x509.ParseCertificate(best[len(best)-1].Raw) // with its real key
}

// signTestChain returns an authority, an issuer and a leaf below parent. All four have the same key.
func signTestChain(td spiffeid.TrustDomain, parent *x509.Certificate, key *ecdsa.PrivateKey,
	now time.Time) (chain []*x509.Certificate, _ error) {
	for _, name := range []string{"test authority", "test issuer", "test leaf"} {
		template := &x509.Certificate{
			URIs: []*url.URL{td.ID().URL()}, NotBefore: now.Add(-time.Minute), NotAfter: now.Add(time.Minute),
			BasicConstraintsValid: true, IsCA: name != "test leaf",
		}
		template.Subject.CommonName = name
		der, err := x509.CreateCertificate(rand.Reader, template, parent, key.Public(), key)
		if err != nil {
			return nil, err
		}
		if parent, err = x509.ParseCertificate(der); err != nil {
			return nil, err
		}
		chain = append(chain, parent)
	}
	return chain, nil
}
