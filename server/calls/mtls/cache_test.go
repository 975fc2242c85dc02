package mtls

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"testing"
)

func TestOwnChainsAreParsedOncePerChange(t *testing.T) {
	var ders [2][]byte
	for i := range ders {
		public, key, _ := ed25519.GenerateKey(rand.Reader)
		der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, public, key)
		if err != nil {
			t.Fatal(err)
		}
		ders[i] = der
	}

	var cache chainCache
	for i, chains := range [][][][]byte{{{ders[0]}}, {{ders[1]}}, {{ders[1]}, {ders[0]}}, {{ders[1]}}} {
		got, err := cache.parse(chains)
		if err != nil || len(got) != len(chains) || !bytes.Equal(got[0][0].Raw, chains[0][0]) {
			t.Fatalf("change %d: got %d chains and the error %v, want the new chains", i, len(got), err)
		}
		if again, _ := cache.parse(chains); again[0][0] != got[0][0] {
			t.Errorf("change %d: the same chains were parsed again", i)
		}
	}

	if _, err := cache.parse([][][]byte{{{1}}}); err == nil {
		t.Error("a malformed certificate was accepted")
	}
}
