package identity

import (
	"crypto/x509"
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
