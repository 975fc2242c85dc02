package nodecerts

import (
	"bytes"
	"crypto/sha256"
	"crypto/x509"
	"slices"
	"time"

	"countersign.io/countersign/attestor/node"
)

// validChain describes a chain that an attestation would accept.
type validChain struct {
	digest     [sha256.Size]byte
	commonName string
	// firstToExpire ends the chain's validity. It may be the root. A CA that outlasts the leaf is of no concern yet,
	// because the leaf's renewal may replace it.
	firstToExpire *x509.Certificate
}

func digestOf(chain [][]byte) [sha256.Size]byte { return sha256.Sum256(bytes.Join(chain, nil)) }

// covers reports whether v describes the chain, and has not expired. It is false for the zero value.
func (v validChain) covers(chain [][]byte, now time.Time) bool {
	return v.digest == digestOf(chain) && now.Before(v.firstToExpire.NotAfter)
}

// verify judges a chain as an attestation does, and then finds the path to a root that lasts longest. There are several
// paths when a CA's certificate has been extended with the same key.
func verify(chain [][]byte, roots *x509.CertPool, now time.Time) (validChain, error) {
	leaf, err := node.VerifyX509PopChain(chain, roots, now)
	if err != nil {
		return validChain{}, err
	}
	options := x509.VerifyOptions{
		Roots: roots, Intermediates: x509.NewCertPool(), CurrentTime: now,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	for _, der := range chain[1:] {
		intermediate, err := x509.ParseCertificate(der)
		if err != nil {
			return validChain{}, err
		}
		options.Intermediates.AddCert(intermediate)
	}
	paths, err := leaf.Verify(options)
	if err != nil {
		return validChain{}, err
	}
	byExpiry := func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }
	ends := make([]*x509.Certificate, len(paths))
	for i, path := range paths {
		ends[i] = slices.MinFunc(path, byExpiry)
	}
	return validChain{digestOf(chain), leaf.Subject.CommonName, slices.MaxFunc(ends, byExpiry)}, nil
}
