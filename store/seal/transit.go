package seal

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"strings"

	"countersign.io/countersign/internal/keys/vault"
	"countersign.io/countersign/internal/task/probe"
)

var transitName = regexp.MustCompile(`^[A-Za-z0-9_.-]+(/[A-Za-z0-9_.-]+)*$`)

// noKeyType keeps an encryption from creating a missing key. Vault and OpenBao read a request's key type only when they
// are about to create the key, and then reject this one as unknown. Reading the key would need another permission.
const noKeyType = "do-not-create"

// transitKEK is a key of Vault's transit engine. Vault encrypts with AES-256-GCM (its usual kind of key) and
// authenticates ad; the key never leaves it. Vault makes a key that is not there at the first encryption, if its policy
// lets us.
type transitKEK struct {
	vault      Vault
	mount, key string
}

func openTransit(rest string, v Vault) (KEK, error) {
	i := strings.LastIndexByte(rest, '/')
	if i <= 0 || !transitName.MatchString(rest) || strings.Contains(rest, "..") {
		return nil, fmt.Errorf("%q: expected transit:MOUNT/KEY, such as transit:transit/countersign", "transit:"+rest)
	}
	if v == nil {
		return nil, fmt.Errorf("the key transit:%s needs a connection to Vault. Configure seal.vault", rest)
	}
	return &transitKEK{vault: v, mount: rest[:i], key: rest[i+1:]}, nil
}

// URI is transit:MOUNT/KEY.
func (k *transitKEK) URI() string { return "transit:" + k.mount + "/" + k.key }

// Wrap implements KEK. What it returns is Vault's text, "vault:v1:...".
func (k *transitKEK) Wrap(ctx context.Context, plaintext, ad []byte) (_ []byte, err error) {
	defer func() { err = serviceError(err) }()
	var out struct {
		Ciphertext string `json:"ciphertext"`
	}
	in := map[string]string{
		"plaintext":       base64.StdEncoding.EncodeToString(plaintext),
		"associated_data": base64.StdEncoding.EncodeToString(ad),
	}
	if probe.Active(ctx) {
		in["type"] = noKeyType
	}
	if err := k.vault.Do(ctx, http.MethodPost, k.mount+"/encrypt/"+k.key, in, &out); err != nil {
		if probe.Active(ctx) && errors.Is(err, vault.ErrInvalid) && strings.Contains(err.Error(), "unknown key type") {
			return nil, errNotCreated()
		}
		return nil, fmt.Errorf("encrypting with %s: %w", k.URI(), transitError(err))
	}
	if !strings.HasPrefix(out.Ciphertext, "vault:") {
		return nil, fmt.Errorf("cannot encrypt with %s, because Vault returned no ciphertext. Check that %s is a "+
			"transit engine",
			k.URI(), k.mount)
	}
	return []byte(out.Ciphertext), nil
}

// Unwrap implements KEK.
func (k *transitKEK) Unwrap(ctx context.Context, ciphertext, ad []byte) (_ []byte, err error) {
	defer func() { err = serviceError(err) }()
	if !strings.HasPrefix(string(ciphertext), "vault:") {
		return nil, fmt.Errorf("decrypting with %s: the stored data was not encrypted by Vault: %w", k.URI(), ErrOpen)
	}
	var out struct {
		Plaintext string `json:"plaintext"`
	}
	in := map[string]string{"ciphertext": string(ciphertext), "associated_data": base64.StdEncoding.EncodeToString(ad)}
	if err := k.vault.Do(ctx, http.MethodPost, k.mount+"/decrypt/"+k.key, in, &out); err != nil {
		// Vault returns 400 for a ciphertext of another key or context, for a damaged one, and for a missing key. It
		// also returns 400 for a login with an expired secret ID, in which case the key was never tried.
		refused := errors.Is(err, vault.ErrInvalid)
		if refused && !errors.Is(err, vault.ErrLogin) {
			return nil, fmt.Errorf("decrypting with %s: %w: %w", k.URI(), ErrOpen, err)
		}
		if refused || errors.Is(err, vault.ErrDenied) {
			return nil, fmt.Errorf("decrypting with %s: %w: %w", k.URI(), ErrDenied, err)
		}
		return nil, fmt.Errorf("decrypting with %s: %w", k.URI(), transitError(err))
	}
	plain, err := base64.StdEncoding.DecodeString(out.Plaintext)
	if err != nil {
		return nil, fmt.Errorf("decrypting with %s: the plaintext in Vault's response is not base64", k.URI())
	}
	return plain, nil
}

// transitError wraps Vault's transient errors in ErrAway.
func transitError(err error) error {
	if errors.Is(err, vault.ErrUnavailable) && !errors.Is(err, vault.ErrUntrusted) {
		return fmt.Errorf("%w: %w", ErrAway, err)
	}
	return err
}
