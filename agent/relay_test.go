package agent

import (
	"crypto/x509"
	"testing"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
)

func TestEveryKeyTypeProvesADestination(t *testing.T) {
	for kind, algorithm := range map[KeyType]x509.PublicKeyAlgorithm{
		KeyP256: x509.ECDSA, "ec-p384": x509.ECDSA, "ed25519": x509.Ed25519, KeyRSA2048: x509.RSA,
		"ml-dsa-65": x509.MLDSA,
	} {
		pair, err := kind.makePair()
		if err != nil {
			t.Fatal(err)
		}
		public, _ := x509.ParsePKIXPublicKey(pair.Public)
		leaf := &x509.Certificate{Raw: []byte("leaf"), PublicKey: public, PublicKeyAlgorithm: algorithm}
		p, err := api.NewProof(&identity.X509SVID{Chain: [][]byte{leaf.Raw, nil}, Key: pair.Private}, "a")
		if err != nil || api.CheckProof(leaf, "a", p.Signature) != nil ||
			api.CheckProof(leaf, "b", p.Signature) == nil {
			t.Errorf("%s: the proof does not count for exactly its holder: %v", kind, err)
		}
	}
}
