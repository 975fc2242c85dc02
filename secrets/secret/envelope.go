package secret

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"fmt"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// Overhead is how much longer a ciphertext is than its value: a random nonce and a tag.
const Overhead = 12 + 16

const dataKeyBytes = 32

// Envelope encrypts values with AES-256-GCM. Each secret has its own data key, which the keyring wraps.
type Envelope struct {
	TrustDomain spiffeid.TrustDomain
	// Wrap and Unwrap are the keyring's Seal and Open.
	Wrap, Unwrap func(data, ad []byte) ([]byte, error)
}

// KeyAD returns the additional data with which the data key of a secret is wrapped.
func KeyAD(td spiffeid.TrustDomain, name string) []byte {
	return identity.SealedAD(td, "secret", name, "key")
}

// valueAD keeps a ciphertext from opening under another name or version, or with a later expiry.
func (e Envelope) valueAD(s *Sealed) []byte {
	return fmt.Appendf(nil, "countersign/1|%s|secret|value|%s|%d|%d.%09d|%s", e.TrustDomain.Name(), s.Name, s.Number,
		s.ExpiresAt.Unix(), s.ExpiresAt.Nanosecond(), s.ID)
}

// Seal prepares the put that follows current, which is nil if there is no such secret. A zero expiresAt means never.
// It checks the name, the value's size and the expiry; those errors wrap identity.ErrInvalid.
func (e Envelope) Seal(current *Secret, name string, value []byte, now, expiresAt time.Time, by string) (Put, error) {
	if err := CheckName(name); err != nil {
		return Put{}, err
	}
	by = strings.ToValidUTF8(by[:min(len(by), MaxByBytes)], "")
	p := Put{Sealed: Sealed{Name: name, Version: Version{
		Number: 1, ID: rand.Text(), CreatedAt: now.UTC(), ExpiresAt: expiresAt.UTC(), By: by, Size: len(value),
	}}}
	err := p.Version.Check(name)
	if err != nil {
		return Put{}, err
	}
	if p.Expired(now) {
		return Put{}, fmt.Errorf("%w: secret %s would expire at %s, which is in the past. Set a later expiry, or none",
			identity.ErrInvalid, name, p.ExpiresAt.Format(time.RFC3339))
	}
	var key []byte
	if current == nil {
		key = make([]byte, dataKeyBytes)
		rand.Read(key)
		p.WrappedKey, err = e.Wrap(key, KeyAD(e.TrustDomain, name))
	} else {
		p.Number, p.After = current.Last+1, current.LastID
		key, err = e.Unwrap(current.WrappedKey, KeyAD(e.TrustDomain, name))
	}
	defer clear(key)
	if err != nil {
		return Put{}, fmt.Errorf("preparing the encryption key of secret %s: %w", name, err)
	}
	aead, err := newAEAD(key)
	if err != nil {
		return Put{}, fmt.Errorf("preparing the encryption key of secret %s: %w", name, err)
	}
	p.Ciphertext = aead.Seal(nil, nil, value, e.valueAD(&p.Sealed))
	return p, nil
}

// Open returns the value. It does not look at the clock: the caller must refuse an expired version.
func (e Envelope) Open(s *Sealed) ([]byte, error) {
	key, err := e.Unwrap(s.WrappedKey, KeyAD(e.TrustDomain, s.Name))
	if err != nil {
		return nil, fmt.Errorf("decrypting the encryption key of secret %s: %w", s.Name, err)
	}
	defer clear(key)
	aead, err := newAEAD(key)
	if err != nil {
		return nil, fmt.Errorf("loading the encryption key of secret %s: %w", s.Name, err)
	}
	value, err := aead.Open(nil, nil, s.Ciphertext, e.valueAD(s))
	if err != nil {
		return nil, fmt.Errorf("cannot decrypt version %d of secret %s, because its stored record was altered. Store "+
			"the value again with \"countersign secret put NAME\"",
			s.Number, s.Name)
	}
	return value, nil
}

func newAEAD(key []byte) (cipher.AEAD, error) {
	if len(key) != dataKeyBytes {
		return nil, fmt.Errorf("the key has %d bytes, expected %d", len(key), dataKeyBytes)
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}
