// Package seal encrypts secrets at rest: on disk, in the Raft log, in snapshots and in backups. It has two tiers. A
// Keyring holds the data keys: it is the same on every member and reaches a joiner inside the authenticated join. A
// seal key, which may be different on each member, wraps the keyring for that member's disk, so that a stolen disk
// yields nothing without it. The package does not know what it seals: the caller's additional data binds a ciphertext
// to its place.
//
// Everything is AES-256-GCM with a random 96-bit nonce: one key is good for 2^32 messages.
package seal

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"errors"
	"fmt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
)

// ErrOpen says that a ciphertext does not open: it was made under another key, belongs to another place, or was
// altered. These cases are indistinguishable.
var ErrOpen = errors.New("cannot decrypt (the key is wrong, or the data is damaged or was encrypted for another " +
	"purpose)")

// ErrDenied says that permission to decrypt with the key is missing, whatever the ciphertext.
var ErrDenied = errors.New("no permission to decrypt with the key")

// ErrAway says that a key's service is temporarily unavailable. The caller should retry.
var ErrAway = fmt.Errorf("%w: the KMS, HSM or Vault that holds the key cannot be reached", identity.ErrUnavailable)

// errNotCreated is what a probe gets from Wrap where a real use would create the key. A probe must change nothing.
func errNotCreated() error {
	return probe.NotVerified.Because("the key does not exist, so its next use will try to create it")
}

// classified is an error that also matches a sentinel of package identity, which decides status and exit codes.
type classified struct {
	error
	class error
}

func (c *classified) Unwrap() []error { return []error{c.error, c.class} }

// serviceError classifies an error of a key's service. One that waiting does not mend is a failed precondition, even
// if the service denies the member: it is no fault of this program, nor of the admin's request or rights.
func serviceError(err error) error {
	if err == nil || errors.Is(err, ErrAway) {
		return err
	}
	return &classified{err, identity.ErrPrecondition}
}

// KEK is a key that wraps other keys, such as the seal key or the backup key. It is in a file, a KMS or an HSM.
type KEK interface {
	// URI names the key in errors and beside what it wrapped. It MUST NOT hold a secret.
	URI() string
	// Wrap encrypts plaintext and authenticates ad with it. It MUST NOT keep plaintext.
	Wrap(ctx context.Context, plaintext, ad []byte) ([]byte, error)
	// Unwrap MUST fail with an error wrapping ErrOpen unless ciphertext came from Wrap under this key and with this ad.
	// Its error wraps ErrDenied where the key's service denies permission. Any method's error wraps ErrAway, and not
	// ErrOpen, where the service is unreachable, sealed or busy.
	Unwrap(ctx context.Context, ciphertext, ad []byte) ([]byte, error)
}

// WrapChecked wraps plaintext and checks that the result unwraps, so that a faulty ciphertext never becomes the only
// copy of a key. If the check fails only with ErrDenied, it returns the ciphertext along with the error, because
// another party may be allowed to unwrap it.
func WrapChecked(ctx context.Context, kek KEK, plaintext, ad []byte) ([]byte, error) {
	wrapped, err := kek.Wrap(ctx, plaintext, ad)
	if err != nil {
		return nil, err
	}
	opened, err := kek.Unwrap(ctx, wrapped, ad)
	defer clear(opened)
	switch {
	case errors.Is(err, ErrDenied):
		return wrapped, fmt.Errorf("testing decryption with %s: %w", kek.URI(), err)
	case err != nil:
		return nil, fmt.Errorf("the key %s cannot decrypt the data that it just encrypted: %w", kek.URI(), err)
	case !bytes.Equal(opened, plaintext):
		return nil, fmt.Errorf("the key %s failed a test, because encrypting and decrypting returned different data: "+
			"%w",
			kek.URI(), ErrOpen)
	}
	return wrapped, nil
}

const keyBytes = 32 // AES-256

// newAEAD is AES-256-GCM that draws a nonce for each Seal and puts it in front of the ciphertext.
func newAEAD(key []byte) (cipher.AEAD, error) {
	if len(key) != keyBytes {
		return nil, fmt.Errorf("the key has %d bytes, expected %d", len(key), keyBytes)
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, fmt.Errorf("preparing AES: %w", err)
	}
	return cipher.NewGCMWithRandomNonce(block)
}

// bind returns the additional authenticated data: the header, whose length is fixed for its first byte, and then the
// caller's data. Without the header in it, an attacker could relabel a ciphertext's format or key version.
func bind(header, ad []byte) []byte {
	out := make([]byte, 0, len(header)+len(ad))
	return append(append(out, header...), ad...)
}
