package identity

import (
	"crypto/x509"
	"errors"
	"slices"
	"testing"
)

func TestAlgorithmOfAGeneratedKey(t *testing.T) {
	for alg, jwt := range map[Algorithm]string{
		P256: "ES256", P384: "ES384", MLDSA65: "ML-DSA-65", RSA2048: "RS256", Ed25519: "",
	} {
		key, err := alg.GenerateKey()
		if err != nil {
			t.Fatal(err)
		}
		der, err := x509.MarshalPKIXPublicKey(key.Public())
		if err != nil {
			t.Fatal(err)
		}
		got := AlgorithmOfPKIX(der)
		if got != alg || got.JWT() != jwt || got.PostQuantum() != (alg == MLDSA65) {
			t.Errorf("a key of %s is %s, signs %q, post-quantum %v", alg, got, got.JWT(), got.PostQuantum())
		}
	}

	if _, err := Algorithm("dsa").GenerateKey(); !errors.Is(err, ErrInvalid) {
		t.Errorf("generating an unknown key: %v, want ErrInvalid", err)
	}
	if got := AlgorithmOfPKIX([]byte("no key")); got != "" {
		t.Errorf("the algorithm of a damaged key is %q, want none", got)
	}
	if got, want := UsableAlgorithms(), []string{"ec-p256", "ec-p384", "ml-dsa-65"}; !slices.Equal(got, want) {
		t.Errorf("UsableAlgorithms = %v, want %v", got, want)
	}
}
