package seal

import (
	"bytes"
	"context"
	"errors"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/internal/keys/hsm/hsmtest"
	"countersign.io/countersign/internal/keys/vault"
)

// forgetful is a key whose service cannot unwrap its own ciphertexts.
type forgetful struct {
	KEK
	opens func(plain []byte) ([]byte, error)
}

func (f forgetful) Unwrap(ctx context.Context, ciphertext, ad []byte) ([]byte, error) {
	plain, err := f.KEK.Unwrap(ctx, ciphertext, ad)
	if err != nil {
		return nil, err
	}
	return f.opens(plain)
}

// TestSaveKeyringOpensFirst: a keyring that its key would not open again never takes the place of one that opens.
func TestSaveKeyringOpensFirst(t *testing.T) {
	ctx := context.Background()
	td := spiffeid.RequireTrustDomainFromString("example.org")
	dir := t.TempDir()
	file, err := openFileKEK(t.Context(), filepath.Join(dir, "kek"), false)
	if err != nil {
		t.Fatal(err)
	}
	transit, err := OpenKEK(ctx, "transit:transit/kek", Options{Vault: &fakeVault{}})
	if err != nil {
		t.Fatal(err)
	}
	for kind, kek := range map[string]KEK{"file": file, "transit": transit} {
		for name, opens := range map[string]func([]byte) ([]byte, error){
			"nothing":        func([]byte) ([]byte, error) { return nil, ErrOpen },
			"something else": func(b []byte) ([]byte, error) { return append(b, 0), nil },
			"not for us":     func([]byte) ([]byte, error) { return nil, ErrDenied },
			"down":           func([]byte) ([]byte, error) { return nil, errors.New("no answer") },
		} {
			path := filepath.Join(dir, "keyring")
			old := keyring(t)
			if err := SaveKeyring(ctx, path, kek, td, old); err != nil {
				t.Fatal(err)
			}
			err := SaveKeyring(ctx, path, forgetful{kek, opens}, td, keyring(t))
			if err == nil || !strings.Contains(err.Error(), path) || !strings.Contains(err.Error(), kek.URI()) {
				t.Errorf("%s, which opens %s: %v", kind, name, err)
			}
			if got, _, err := LoadKeyring(ctx, path, kek, td); err != nil || !bytes.Equal(got.Plain(), old.Plain()) {
				t.Errorf("%s, which opens %s: the keyring before is gone: %v", kind, name, err)
			}
		}
	}
}

// TestKeyringInTokensThatMakeTheirNonce saves and loads keyrings with HSMs that take no nonce.
func TestKeyringInTokensThatMakeTheirNonce(t *testing.T) {
	ctx := context.Background()
	td := spiffeid.RequireTrustDomainFromString("example.org")
	tok := hsmtest.New(t)
	open := func(tok hsmtest.Token) KEK {
		k, err := OpenKEK(ctx, tok.URI("kek"), Options{})
		if err != nil {
			t.Skipf("no PKCS#11 here: %v", err)
		}
		return k
	}
	path := filepath.Join(t.TempDir(), "keyring")
	old := keyring(t)
	if err := SaveKeyring(ctx, path, open(tok), td, old); err != nil {
		t.Fatal(err)
	}
	// This token hides its nonce, so saving fails and the old file stays.
	if err := SaveKeyring(ctx, path, open(tok.OwnNonce(t, "silent")), td, keyring(t)); err == nil {
		t.Error("saved a keyring that cannot be opened")
	}
	if got, _, err := LoadKeyring(ctx, path, open(tok), td); err != nil || !bytes.Equal(got.Plain(), old.Plain()) {
		t.Errorf("the keyring before is gone: %v", err)
	}
	for _, tells := range []string{"written", "appended", "prepended"} {
		k, next := open(tok.OwnNonce(t, tells)), keyring(t)
		if err := SaveKeyring(ctx, path, k, td, next); err != nil {
			t.Errorf("%s: %v", tells, err)
			continue
		}
		if got, _, err := LoadKeyring(ctx, path, k, td); err != nil || !bytes.Equal(got.Plain(), next.Plain()) {
			t.Errorf("%s: %v", tells, err)
		}
	}
}

// TestDeniedIsToldApart: a missing permission to decrypt is not reported as a bad ciphertext.
func TestDeniedIsToldApart(t *testing.T) {
	ctx := context.Background()
	v := &fakeVault{}
	k, err := OpenKEK(ctx, "transit:transit/kek", Options{Vault: v})
	if err != nil {
		t.Fatal(err)
	}
	v.denies = true
	wrapped, err := WrapChecked(ctx, k, []byte("x"), nil)
	if !errors.Is(err, ErrDenied) || !errors.Is(err, vault.ErrDenied) || errors.Is(err, ErrOpen) || len(wrapped) == 0 {
		t.Errorf("wrapped %q, %v", wrapped, err)
	}
	v.denies = false
	if got, err := k.Unwrap(ctx, wrapped, nil); err != nil || string(got) != "x" {
		t.Errorf("others open %q, %v", got, err)
	}
}
