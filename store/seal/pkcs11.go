package seal

import (
	"context"
	"errors"
	"fmt"

	"countersign.io/countersign/internal/durable/dryrun"
	"countersign.io/countersign/internal/keys/hsm"
	"countersign.io/countersign/internal/task/probe"
)

// tokenKEK is an AES-256 key in a PKCS#11 token. The first Wrap makes it, if the token has none; Unwrap never does.
type tokenKEK struct{ key *hsm.AES }

func openPKCS11(ctx context.Context, uri string) (KEK, error) {
	u, err := hsm.ParseURI(uri)
	if err != nil {
		return nil, err
	}
	if dryrun.Active(ctx) { // opening the key would log in, and a token counts wrong PINs
		return untriedKEK(uri), hsm.Available()
	}
	key, err := hsm.OpenAES(u)
	if err != nil {
		return nil, fmt.Errorf("opening %s: %w", u, tokenError(err))
	}
	return &tokenKEK{key}, nil
}

// URI returns the key's URI, without a PIN.
func (k *tokenKEK) URI() string { return k.key.URI() }

// Wrap implements KEK.
func (k *tokenKEK) Wrap(ctx context.Context, plaintext, ad []byte) (_ []byte, err error) {
	defer func() { err = serviceError(err) }()
	encrypt := k.key.Encrypt
	if probe.Active(ctx) {
		encrypt = k.key.EncryptIfExists
	}
	out, err := encrypt(plaintext, ad)
	if probe.Active(ctx) && errors.Is(err, hsm.ErrNoKey) {
		return nil, errNotCreated()
	}
	if err != nil {
		return nil, fmt.Errorf("encrypting with %s: %w", k.URI(), tokenError(err))
	}
	return out, nil
}

// Unwrap implements KEK.
func (k *tokenKEK) Unwrap(_ context.Context, ciphertext, ad []byte) (_ []byte, err error) {
	defer func() { err = serviceError(err) }()
	out, err := k.key.Decrypt(ciphertext, ad)
	if errors.Is(err, hsm.ErrOpen) {
		return nil, fmt.Errorf("decrypting with %s: %w: %w", k.URI(), ErrOpen, err)
	}
	if errors.Is(err, hsm.ErrDenied) {
		return nil, fmt.Errorf("decrypting with %s: %w: %w", k.URI(), ErrDenied, err)
	}
	if err != nil {
		return nil, fmt.Errorf("decrypting with %s: %w", k.URI(), tokenError(err))
	}
	return out, nil
}

// tokenError wraps a token's transient errors in ErrAway.
func tokenError(err error) error {
	if errors.Is(err, hsm.ErrAway) {
		return fmt.Errorf("%w: %w", ErrAway, err)
	}
	return err
}
