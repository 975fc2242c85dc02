package agent

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"fmt"
	"runtime"

	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/identity"
)

// KeyType is the kind of key that the agent makes for workloads.
type KeyType string

// The key types.
const (
	KeyP256    KeyType = "ec-p256" // the default
	KeyP384    KeyType = "ec-p384"
	KeyEd25519 KeyType = "ed25519"
	KeyRSA2048 KeyType = "rsa-2048"
)

func (t KeyType) validate() error {
	switch t {
	case KeyP256, KeyP384, KeyEd25519, KeyRSA2048:
		return nil
	}
	return fmt.Errorf("%w: unknown key type %q. Use %s, %s, %s or %s",
		identity.ErrInvalid, string(t), KeyP256, KeyP384, KeyEd25519, KeyRSA2048)
}

func (t KeyType) make() (key crypto.Signer, err error) {
	switch t {
	case KeyP384:
		return ecdsa.GenerateKey(elliptic.P384(), rand.Reader)
	case KeyEd25519:
		_, key, err = ed25519.GenerateKey(rand.Reader)
		return key, err
	case KeyRSA2048:
		return rsa.GenerateKey(rand.Reader, 2048)
	}
	return ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
}

// keysAtOnce is how many keys may be made at once: RSA takes a core for a tenth of a second, and one must stay free.
func keysAtOnce() int { return max(1, runtime.GOMAXPROCS(0)-1) }

func (t KeyType) makePair() (trust.KeyPair, error) {
	key, err := t.make()
	if err != nil {
		return trust.KeyPair{}, fmt.Errorf("creating a %s key: %w", t, err)
	}
	return trust.EncodeKey(key)
}
