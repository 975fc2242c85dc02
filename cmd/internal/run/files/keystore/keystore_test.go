package keystore

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"strings"
	"testing"
	"time"

	jks "github.com/pavlo-v-chernykh/keystore-go/v4"
	"software.sslmate.com/src/go-pkcs12"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func sampleStore() Store {
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	cert := func() []byte {
		return must(x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, key.Public(), key))
	}
	return Store{"web", must(x509.MarshalPKCS8PrivateKey(key)), [][]byte{cert(), cert()}, []Root{{"root", cert()}}}
}

func TestPKCS12(t *testing.T) {
	s := sampleStore()
	for _, length := range []int{1, 31, 32, 100} { // around the block size of the key derivation
		password := strings.Repeat("p", length)
		data := must(s.PKCS12(password))
		key, leaf, rest, err := pkcs12.DecodeChain(data, password)
		if err != nil || !bytes.Equal(must(x509.MarshalPKCS8PrivateKey(key)), s.Key) ||
			!bytes.Equal(leaf.Raw, s.Chain[0]) || len(rest) != 2 {
			t.Errorf("a password of %d bytes: %d further certificates, %v", length, len(rest), err)
		}
		if _, _, _, err := pkcs12.DecodeChain(data, "wrong"); !errors.Is(err, pkcs12.ErrIncorrectPassword) {
			t.Errorf("a wrong password: %v", err)
		}
	}
	roots, err := pkcs12.DecodeTrustStore(must(Store{Roots: s.Roots}.PKCS12("p")), "p")
	if err != nil || len(roots) != 1 || !bytes.Equal(roots[0].Raw, s.Roots[0].DER) {
		t.Errorf("a trust store has %d roots: %v", len(roots), err)
	}
}

func TestJKS(t *testing.T) {
	s, read := sampleStore(), jks.New()
	data := must(s.JKS("p", time.Now()))
	if err := read.Load(bytes.NewReader(data), []byte("p")); err != nil {
		t.Fatal(err)
	}
	key, root := must(read.GetPrivateKeyEntry("web", []byte("p"))), must(read.GetTrustedCertificateEntry("root"))
	if !bytes.Equal(key.PrivateKey, s.Key) || len(key.CertificateChain) != 2 ||
		!bytes.Equal(root.Certificate.Content, s.Roots[0].DER) {
		t.Error("the store holds other entries")
	}
	if bytes.Contains(data, s.Key) || jks.New().Load(bytes.NewReader(data), []byte("wrong")) == nil {
		t.Error("the password protects nothing")
	}
}
