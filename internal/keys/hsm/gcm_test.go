//go:build cgo

package hsm

import (
	"bytes"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/miekg/pkcs11"

	"countersign.io/countersign/internal/keys/hsm/hsmtest"
)

// TestTokenMakesItsNonce: data encrypted under a token's own nonce decrypts, however the token returns the nonce.
// Encryption fails if the token hides the nonce or would reuse it.
func TestTokenMakesItsNonce(t *testing.T) {
	tok := hsmtest.New(t)
	plain := openAES(t, tok.URI("kek"))
	before, err := plain.Encrypt([]byte("before"), []byte("place"))
	if err != nil {
		t.Fatal(err)
	}
	for tells, nonce := range map[string]int{"written": 12, "appended": 16, "prepended": 12, "silent": 0, "zeros": 0} {
		t.Run(tells, func(t *testing.T) {
			k := openAES(t, tok.OwnNonce(t, tells).URI("kek"))
			b, err := k.Encrypt([]byte("text"), []byte("place"))
			if nonce == 0 {
				if !errors.Is(err, ErrToken) || b != nil || !strings.Contains(err.Error(), "nonce") {
					t.Errorf("encrypted %x, %v", b, err)
				}
				return
			}
			if err != nil {
				t.Fatal(err)
			}
			if int(b[1]) != nonce || len(b) != 2+nonce+len("text")+tagBytes {
				t.Errorf("%d bytes with a nonce of %d", len(b), b[1])
			}
			again, err := k.Encrypt([]byte("text"), []byte("place"))
			if err != nil || bytes.Equal(again[2:2+nonce], b[2:2+nonce]) {
				t.Errorf("the same nonce twice, or %v", err)
			}
			for _, by := range []*AES{k, plain} {
				if got, err := by.Decrypt(b, []byte("place")); err != nil || string(got) != "text" {
					t.Errorf("opened %q, %v", got, err)
				}
				if got, err := by.Decrypt(before, []byte("place")); err != nil || string(got) != "before" {
					t.Errorf("opened %q, %v", got, err)
				}
			}
		})
	}
}

// TestNonceLeftBehind decrypts data of an earlier release, which stored the wrong nonce for a token that appends its
// own.
func TestNonceLeftBehind(t *testing.T) {
	k := openAES(t, hsmtest.New(t).OwnNonce(t, "appended").URI("kek"))
	b, err := k.Encrypt([]byte("text"), []byte("place"))
	if err != nil {
		t.Fatal(err)
	}
	nonce, body := b[2:2+16], b[2+16:]
	old := slices.Concat([]byte{aesFormat, nonceBytes}, []byte("another one!"), body, nonce)
	if got, err := k.Decrypt(old, []byte("place")); err != nil || string(got) != "text" {
		t.Errorf("opened %q, %v", got, err)
	}
	if got, err := k.Decrypt(old, []byte("else")); !errors.Is(err, ErrOpen) || got != nil {
		t.Errorf("in another place: %q, %v", got, err)
	}
}

// TestWrappedByTheLastRelease decrypts data of the last release without support for tokens' own nonces.
func TestWrappedByTheLastRelease(t *testing.T) {
	tok := hsmtest.New(t)
	k := openAES(t, tok.URI("kek"))
	err := k.m.withSession(func(s *session) error {
		_, err := s.ctx.CreateObject(s.handle, []*pkcs11.Attribute{
			pkcs11.NewAttribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY),
			pkcs11.NewAttribute(pkcs11.CKA_KEY_TYPE, pkcs11.CKK_AES),
			pkcs11.NewAttribute(pkcs11.CKA_VALUE, bytes.Repeat([]byte{7}, aesBytes)),
			pkcs11.NewAttribute(pkcs11.CKA_LABEL, "kek"),
			pkcs11.NewAttribute(pkcs11.CKA_TOKEN, true), pkcs11.NewAttribute(pkcs11.CKA_DECRYPT, true),
			pkcs11.NewAttribute(pkcs11.CKA_ENCRYPT, true),
		})
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	old, err := os.ReadFile("testdata/wrapped-before")
	if err != nil {
		t.Fatal(err)
	}
	if got, err := k.Decrypt(old, []byte("place")); err != nil || string(got) != "the keys" {
		t.Errorf("opened %q, %v", got, err)
	}
}
