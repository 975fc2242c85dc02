//go:build !cgo

package hsm

import (
	"crypto"
	"crypto/elliptic"
	"fmt"
)

// Available fails: this build has no cgo.
func Available() error {
	return fmt.Errorf("%w: this build has no PKCS#11 support. Install the package countersign-pkcs11, or build with "+
		"CGO_ENABLED=1", ErrToken)
}

// AES is an AES-256 key in a token; this build has none.
type AES struct{ uri URI }

// OpenAES fails: this build has no cgo, without which no module can be loaded.
func OpenAES(URI) (*AES, error) { return nil, Available() }

// URI names the key.
func (k *AES) URI() string { return k.uri.String() }

// Encrypt fails.
func (k *AES) Encrypt(_, _ []byte) ([]byte, error) { return nil, Available() }

// EncryptIfExists fails.
func (k *AES) EncryptIfExists(_, _ []byte) ([]byte, error) { return nil, Available() }

// Decrypt fails.
func (k *AES) Decrypt(_, _ []byte) ([]byte, error) { return nil, Available() }

// OpenSigner fails: this build has no cgo.
func OpenSigner(URI) (crypto.Signer, error) { return nil, Available() }

// CreateSigner fails: this build has no cgo.
func CreateSigner(URI, elliptic.Curve) (crypto.Signer, error) { return nil, Available() }

// CheckCurveSize fails: this build has no cgo.
func CheckCurveSize(URI, uint) error { return Available() }
