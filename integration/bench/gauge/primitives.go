package gauge

import (
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"math/big"
	"slices"
	"time"
)

// Primitives are a P-256 signature, its verification, and x509.CreateCertificate of a leaf, each the median of many.
func Primitives() (sign, verify, create time.Duration) {
	key, sum, sig, err := signed()
	if err != nil {
		return 0, 0, 0
	}
	tmpl := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "bench"}, NotBefore: time.Now(),
		NotAfter: time.Now().Add(time.Hour), KeyUsage: x509.KeyUsageDigitalSignature,
	}
	median := func(f func()) time.Duration {
		var samples []time.Duration
		for range 400 {
			t := time.Now()
			f()
			samples = append(samples, time.Since(t))
		}
		slices.Sort(samples)
		return samples[len(samples)/2]
	}
	return median(func() { signOnce(key, sum, sig) }),
		median(func() { verifyOnce(key, sum, sig) }),
		median(func() { _, _ = x509.CreateCertificate(rand.Reader, tmpl, tmpl, &key.PublicKey, key) })
}
