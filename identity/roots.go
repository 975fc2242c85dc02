package identity

import (
	"bytes"
	"crypto/x509"
	"slices"
	"time"
)

// LiveRoots returns the certificates (DER) that have not expired at now. An expired root verifies nothing, and some
// programs refuse a bundle that contains one. Certificates that cannot be parsed are kept. The result stays the same
// between since and until; a zero time means no bound.
func LiveRoots(certs [][]byte, now time.Time) (live [][]byte, since, until time.Time) {
	for _, der := range certs {
		c, err := x509.ParseCertificate(der)
		switch {
		case err != nil:
		case now.After(c.NotAfter):
			if c.NotAfter.After(since) {
				since = c.NotAfter
			}
			continue
		case until.IsZero() || c.NotAfter.Before(until):
			until = c.NotAfter
		}
		live = append(live, der)
	}
	return live, since, until
}

// Anchored prepares a stranger's chain for verification, and proves nothing itself. It drops the intermediates that do
// not descend from the roots, using trusted keys only. Package x509 searches upwards, so intermediates that sign each
// other would cost 100 signature checks with keys of the stranger's choice.
func Anchored(chain, roots []*x509.Certificate) []*x509.Certificate {
	const (
		harmless = 3  // so few certificates leave little to search
		longest  = 24 // a member below an upstream shows at most 16
	)
	if len(chain) <= harmless {
		return chain
	}
	kept, rest := []*x509.Certificate{chain[0]}, slices.Clone(chain[1:min(len(chain), longest)])
	tried := map[string]bool{}
	for signers := slices.Clone(roots); len(signers) > 0; signers = signers[1:] {
		signer := signers[0]
		if tried[string(signer.RawTBSCertificate)] {
			continue
		}
		tried[string(signer.RawTBSCertificate)] = true
		for i, cert := range rest {
			if cert != nil && bytes.Equal(cert.RawIssuer, signer.RawSubject) && cert.CheckSignatureFrom(signer) == nil {
				kept, signers, rest[i] = append(kept, cert), append(signers, cert), nil
			}
		}
	}
	return kept
}
