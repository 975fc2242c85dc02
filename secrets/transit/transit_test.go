package transit

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/sha256"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func newKey(typ string) *Key { return must(New("example.org", "k", typ, time.Now())) }

func TestDecrypt(t *testing.T) {
	k := newKey(AES256GCM)
	stored := must(k.Marshal())
	text := must(k.Encrypt([]byte("s3cret"), []byte("row 1")))
	if text == must(k.Encrypt([]byte("s3cret"), []byte("row 1"))) {
		t.Error("two ciphertexts are equal")
	}
	rotated := must(k.Rotate(time.Now()))
	raised := must(rotated.WithMinimum(2))
	_, _, raw, _ := parse(text)
	raw[len(raw)-1] ^= 1
	for name, c := range map[string]struct {
		key           *Key
		text, context string
		want          error
	}{
		"stored":             {must(Parse("example.org", "k", stored)), text + "\n", "row 1", nil},
		"rotated":            {rotated, text, "row 1", nil},
		"minimum lowered":    {must(raised.WithMinimum(1)), text, "row 1", nil},
		"below the minimum":  {raised, text, "row 1", identity.ErrPrecondition},
		"another context":    {k, text, "row 2", identity.ErrInvalid},
		"another name":       {must(Parse("example.org", "j", stored)), text, "row 1", identity.ErrInvalid},
		"another domain":     {must(Parse("example.com", "k", stored)), text, "row 1", identity.ErrInvalid},
		"made again":         {newKey(AES256GCM), text, "row 1", identity.ErrInvalid},
		"another version":    {rotated, strings.Replace(text, ":v1:", ":v2:", 1), "row 1", identity.ErrInvalid},
		"a future version":   {k, strings.Replace(text, ":v1:", ":v2:", 1), "row 1", identity.ErrNotFound},
		"another spelling":   {k, strings.Replace(text, ":v1:", ":v01:", 1), "row 1", identity.ErrInvalid},
		"altered":            {k, format(kindCiphertext, 1, raw), "row 1", identity.ErrInvalid},
		"cut":                {k, format(kindCiphertext, 1, raw[:saltBytes+1]), "row 1", identity.ErrInvalid},
		"the plaintext":      {k, "s3cret", "", identity.ErrInvalid},
		"a key that signs":   {newKey(Ed25519), text, "row 1", identity.ErrInvalid},
		"too long a context": {k, text, strings.Repeat("x", MaxContext+1), identity.ErrInvalid},
	} {
		got, _, err := c.key.Decrypt(c.text, []byte(c.context))
		if !errors.Is(err, c.want) || (string(got) == "s3cret") != (err == nil) ||
			strings.Contains(fmt.Sprint(err), "s3cret") {
			t.Errorf("%s: %q, %v", name, got, err)
		}
	}
}

func TestVerify(t *testing.T) {
	input := []byte("release")
	for _, typ := range Types() {
		k := newKey(typ)
		proofs := []string{must(k.HMAC(input))}
		if signature, err := k.Sign(input); (err != nil) != (typ == AES256GCM) {
			t.Fatalf("%s: %v", typ, err)
		} else if err == nil {
			proofs = append(proofs, signature)
			verifyElsewhere(t, k, input, signature)
		}
		k = must(Parse("example.org", "k", must(must(k.Rotate(time.Now())).Marshal())))
		for _, proof := range proofs {
			good, n, err := k.Verify(input, proof)
			other, _, _ := k.Verify([]byte("other"), proof)
			moved, _, _ := k.Verify(input, strings.Replace(proof, ":v1:", ":v2:", 1))
			stranger, _, _ := newKey(typ).Verify(input, proof)
			_, _, old := must(k.WithMinimum(2)).Verify(input, proof)
			if !good || n != 1 || err != nil || other || moved || stranger ||
				!errors.Is(old, identity.ErrPrecondition) {
				t.Error(typ, proof, good, n, err, other, moved, stranger, old)
			}
		}
	}
}

// verifyElsewhere checks a signature with nothing but the public key.
func verifyElsewhere(t *testing.T, k *Key, input []byte, signature string) {
	_, text, _ := k.Describe(1)
	block, _ := pem.Decode([]byte(text))
	_, _, raw, _ := parse(signature)
	digest, ok := sha256.Sum256(input), false
	switch public := must(x509.ParsePKIXPublicKey(block.Bytes)).(type) {
	case ed25519.PublicKey:
		ok = ed25519.Verify(public, input, raw)
	case *ecdsa.PublicKey:
		ok = ecdsa.VerifyASN1(public, digest[:], raw)
	}
	if !ok {
		t.Errorf("%s: the public key does not verify the signature", k.Type())
	}
}

func TestLimits(t *testing.T) {
	k, most := newKey(AES256GCM), make([]byte, MaxInput)
	if got, _, err := k.Decrypt(must(k.Encrypt(most, nil)), nil); err != nil || !bytes.Equal(got, most) {
		t.Errorf("the largest input: %v", err)
	}
	errOf := func(_ any, err error) error { return err }
	for i, err := range []error{
		errOf(k.Encrypt(append(most, 0), nil)), errOf(k.HMAC(append(most, 0))), errOf(Random(0)),
		errOf(Random(MaxRandom + 1)), errOf(k.WithMinimum(0)), errOf(k.WithMinimum(2)),
		errOf(New("example.org", "k", "rsa", time.Now())),
	} {
		if !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("case %d: %v", i, err)
		}
	}
	for k.Newest() < MaxVersions {
		k = must(k.Rotate(time.Now()))
	}
	if n := len(must(k.Marshal())); n > secret.MaxValueBytes {
		t.Errorf("a full key has %d bytes", n)
	}
	if _, err := k.Rotate(time.Now()); !errors.Is(err, identity.ErrExhausted) {
		t.Errorf("a version in use was dropped: %v", err)
	}
	text := must(k.Encrypt(nil, nil))
	k = must(must(k.WithMinimum(2)).Rotate(time.Now()))
	if _, n, err := k.Decrypt(text, nil); err != nil || n != MaxVersions || k.Oldest() != 2 {
		t.Errorf("after dropping a version: %d, %d, %v", n, k.Oldest(), err)
	}
}

func FuzzParse(f *testing.F) {
	for _, typ := range Types() {
		k := newKey(typ)
		text, _ := k.Encrypt([]byte("a"), nil)
		signature, _ := k.Sign(nil)
		f.Add(must(k.Marshal()), text+signature)
		f.Add(must(k.Marshal()), must(k.HMAC(nil)))
	}
	f.Add([]byte(`{"type":"ed25519","min_version":1,"first_version":1,"versions":[{}]}`), "cs:sig:v1:")
	f.Fuzz(func(t *testing.T, stored []byte, text string) {
		k, err := Parse("example.org", "k", stored)
		if err != nil {
			return
		}
		_, _, _ = k.Decrypt(text, nil)
		_, _, _ = k.Verify(nil, text)
		if again := must(k.Marshal()); !bytes.Equal(again, must(must(Parse("example.org", "k", again)).Marshal())) {
			t.Error("the key changed")
		}
	})
}

// Users keep ciphertexts for years, so the sample must never be written anew.
func TestReleasedKeysStayUsable(t *testing.T) {
	var samples []struct {
		Key        json.RawMessage
		Ciphertext string
		Proofs     []string
	}
	if err := json.Unmarshal(must(os.ReadFile("testdata/keys.json")), &samples); err != nil || len(samples) != 3 {
		t.Fatal(len(samples), err)
	}
	for _, s := range samples {
		k := must(Parse("example.org", "k", s.Key))
		if got, _, err := k.Decrypt(s.Ciphertext, []byte("context")); k.Type() == AES256GCM && string(got) != "input" {
			t.Errorf("%q, %v", got, err)
		}
		for _, proof := range s.Proofs {
			if ok, _, err := k.Verify([]byte("input"), proof); !ok {
				t.Errorf("%s: %v", proof, err)
			}
		}
	}
}
