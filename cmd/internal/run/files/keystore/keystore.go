// Package keystore writes the two kinds of store that Java reads, PKCS#12 and JKS.
package keystore

import (
	"bytes"
	"fmt"
	"time"

	jks "github.com/pavlo-v-chernykh/keystore-go/v4"
)

// Store is the content of a store. Aliases and passwords must be printable ASCII.
type Store struct {
	Alias string   // of the key
	Key   []byte   // PKCS#8; nil in a trust store
	Chain [][]byte // the key's certificates in DER, its own first
	Roots []Root
}

// Root is a trusted certificate.
type Root struct {
	Alias string
	DER   []byte
}

// JKS encodes the store in Java's own format, version 2. The format fixes SHA-1 and a weak cipher, so only the file's
// mode protects the key.
func (s Store) JKS(password string, now time.Time) ([]byte, error) {
	store := jks.New(jks.WithOrderedAliases())
	certificate := func(der []byte) jks.Certificate { return jks.Certificate{Type: "X.509", Content: der} }
	if len(s.Key) > 0 {
		entry := jks.PrivateKeyEntry{CreationTime: now, PrivateKey: s.Key}
		for _, der := range s.Chain {
			entry.CertificateChain = append(entry.CertificateChain, certificate(der))
		}
		if err := store.SetPrivateKeyEntry(s.Alias, entry, []byte(password)); err != nil {
			return nil, fmt.Errorf("adding the key: %w", err)
		}
	}
	for _, r := range s.Roots {
		entry := jks.TrustedCertificateEntry{CreationTime: now, Certificate: certificate(r.DER)}
		if err := store.SetTrustedCertificateEntry(r.Alias, entry); err != nil {
			return nil, fmt.Errorf("adding the root %s: %w", r.Alias, err)
		}
	}
	var out bytes.Buffer
	if err := store.Store(&out, []byte(password)); err != nil {
		return nil, fmt.Errorf("encoding the keystore: %w", err)
	}
	return out.Bytes(), nil
}
