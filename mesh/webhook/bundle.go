package webhook

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"slices"
	"time"
)

const (
	lifetime    = 24 * time.Hour
	rotateAfter = 8 * time.Hour
	// skew is how far the clocks of API servers may differ.
	skew = time.Hour
	// maxOthers bounds the certificates of other servers in a bundle. Only servers that come under ever new names
	// reach it.
	maxOthers = 32
)

// newCertificate makes a leaf that is its own root. It cannot sign, so trusting it trusts one key for one name.
func newCertificate(owner, host string, now time.Time) (*tls.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("creating a key: %w", err)
	}
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: owner}, DNSNames: []string{host},
		NotBefore: now.Add(-skew), NotAfter: now.Add(lifetime), BasicConstraintsValid: true,
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("creating a certificate: %w", err)
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("creating a certificate: %w", err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf}, nil
}

func validAt(c *x509.Certificate, now time.Time) bool {
	return !now.Before(c.NotBefore) && now.Before(c.NotAfter)
}

// fresh reports whether c exists and needs no successor yet.
func fresh(c *tls.Certificate, now time.Time) bool {
	return c != nil && validAt(c.Leaf, now) && c.Leaf.NotAfter.Sub(now) > lifetime-rotateAfter
}

// merge returns the PEM bundle with exactly these certificates of the owner, and without any that expired long ago.
// It keeps the order, and cuts the bundle only when it adds to it, so that servers do not undo each other's writes.
func merge(bundle []byte, owner string, now time.Time, own ...*tls.Certificate) (out []byte) {
	var kept, missing []*x509.Certificate
	for _, c := range own {
		if c != nil {
			missing = append(missing, c.Leaf)
		}
	}
	others := 0
	for block, rest := pem.Decode(bundle); block != nil; block, rest = pem.Decode(rest) {
		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			continue
		}
		if i := slices.IndexFunc(missing, c.Equal); i >= 0 {
			kept, missing = append(kept, c), slices.Delete(missing, i, i+1)
		} else if c.Subject.CommonName != owner && now.Sub(c.NotAfter) < skew {
			kept, others = append(kept, c), others+1
		}
	}
	for _, c := range append(kept, missing...) {
		// The first are the oldest. A server that still runs adds its certificate again, at the end.
		if len(missing) > 0 && others > maxOthers && c.Subject.CommonName != owner {
			others--
			continue
		}
		out = append(out, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Raw})...)
	}
	return out
}
