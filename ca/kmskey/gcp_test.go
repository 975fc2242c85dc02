//go:build gcp

package kmskey

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"errors"
	"testing"

	kmsapi "go.step.sm/crypto/kms/apiv1"

	"countersign.io/countersign/identity"
)

// countedKMS counts its open connections.
type countedKMS struct {
	kmsapi.KeyManager
	key  crypto.Signer
	err  error
	open int
}

func (k *countedKMS) connect(context.Context) (kmsapi.KeyManager, error) {
	k.open++
	return k, nil
}

func (k *countedKMS) CreateSigner(*kmsapi.CreateSignerRequest) (crypto.Signer, error) {
	return k.key, k.err
}

func (k *countedKMS) Close() error {
	k.open--
	return nil
}

func TestGCPLeavesNoConnectionOpen(t *testing.T) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	kms, digest := &countedKMS{key: key}, make([]byte, 32)
	s, err := newGCPSigner(t.Context(), "cloudkms:key", kms.connect)
	if err != nil || !key.PublicKey.Equal(s.Public()) {
		t.Fatalf("the key did not open: %v", err)
	}

	signature, err := s.Sign(rand.Reader, digest, crypto.SHA256)
	if err != nil || !ecdsa.VerifyASN1(&key.PublicKey, digest, signature) {
		t.Errorf("the signature is invalid: %v", err)
	}

	kms.err = errors.New("the key is disabled")
	if _, err := s.Sign(rand.Reader, digest, crypto.SHA256); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("got %v from a disabled key, want it to be unavailable", err)
	}
	if kms.open != 0 {
		t.Errorf("%d connections are still open", kms.open)
	}
}
