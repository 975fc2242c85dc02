package seal

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/vault"
)

// transitServer is a transit engine as far as it is used here, behind the HTTP API and TLS that Vault has: it answers
// in Vault's forms, with status 400 for what does not open.
func transitServer(t *testing.T, token string) *httptest.Server {
	aead := func(key string) cipher.AEAD {
		block, err := aes.NewCipher([]byte((key + strings.Repeat("*", 32))[:32]))
		if err != nil {
			t.Error(err)
		}
		a, err := cipher.NewGCMWithRandomNonce(block)
		if err != nil {
			t.Error(err)
		}
		return a
	}
	srv := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		answer := func(code int, v any) {
			w.WriteHeader(code)
			_ = json.NewEncoder(w).Encode(v)
		}
		if r.URL.Path == "/v1/auth/approle/login" {
			answer(http.StatusBadRequest, map[string]any{"errors": []string{"invalid role or secret ID"}})
			return
		}
		if r.Header.Get("X-Vault-Token") != token {
			answer(http.StatusForbidden, map[string]any{"errors": []string{"permission denied"}})
			return
		}
		var in map[string]string
		_ = json.NewDecoder(r.Body).Decode(&in)
		ad, _ := base64.StdEncoding.DecodeString(in["associated_data"])
		op, key, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/v1/transit/"), "/")
		switch {
		case strings.HasPrefix(r.URL.Path, "/v1/auth/token/"):
			answer(http.StatusOK, map[string]any{
				"data": map[string]any{"ttl": 3600, "renewable": false},
				"auth": map[string]any{"client_token": token, "lease_duration": 3600},
			})
		case op == "encrypt" && key != "":
			plain, err := base64.StdEncoding.DecodeString(in["plaintext"])
			if err != nil {
				answer(http.StatusBadRequest, map[string]any{"errors": []string{"failed to base64-decode plaintext"}})
				return
			}
			answer(http.StatusOK, map[string]any{
				"data": map[string]any{
					"ciphertext": "vault:v1:" + base64.StdEncoding.EncodeToString(aead(key).Seal(nil, nil, plain, ad)),
				},
			})
		case op == "decrypt" && key != "":
			raw, err := base64.StdEncoding.DecodeString(strings.TrimPrefix(in["ciphertext"], "vault:v1:"))
			var plain []byte
			if err == nil {
				plain, err = aead(key).Open(nil, nil, raw, ad)
			}
			if err != nil {
				answer(http.StatusBadRequest, map[string]any{
					"errors": []string{"cipher: message authentication failed"},
				})
				return
			}
			answer(http.StatusOK, map[string]any{
				"data": map[string]any{"plaintext": base64.StdEncoding.EncodeToString(plain)},
			})
		default:
			answer(http.StatusNotFound, map[string]any{"errors": []string{}})
		}
	}))
	t.Cleanup(srv.Close)
	return srv
}

// TestTransitKEKOverHTTP goes through the real client.
func TestTransitKEKOverHTTP(t *testing.T) {
	ctx := context.Background()
	const token = "s.the-token-of-the-test"
	srv := transitServer(t, token)
	dir := t.TempDir()
	caFile, tokenFile := filepath.Join(dir, "ca.pem"), filepath.Join(dir, "token")
	if err := os.WriteFile(caFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: srv.Certificate().Raw}),
		0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(tokenFile, []byte(token), 0o600); err != nil {
		t.Fatal(err)
	}
	open := func(uri, tokenFile string) KEK {
		t.Helper()
		v, err := vault.New(vault.Config{Address: srv.URL, CAFile: caFile, TokenFile: tokenFile})
		if err != nil {
			t.Fatal(err)
		}
		k, err := OpenKEK(ctx, uri, Options{Vault: v})
		if err != nil {
			t.Fatal(err)
		}
		return k
	}
	testKEK(t, open("transit:transit/kek", tokenFile), open("transit:transit/kek", tokenFile),
		open("transit:transit/other", tokenFile))
	wrapped, err := open("transit:transit/kek", tokenFile).Wrap(ctx, []byte("x"), nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(tokenFile+"2", []byte("s.another-token"), 0o600); err != nil {
		t.Fatal(err)
	}
	_, err = open("transit:transit/kek", tokenFile+"2").Unwrap(ctx, wrapped, nil)
	if !errors.Is(err, vault.ErrDenied) || errors.Is(err, ErrOpen) || strings.Contains(err.Error(), "another-token") {
		t.Errorf("a token that is refused: %v", err)
	}
	// An admin must not read a refusal as an internal error, as lack of a role, or as a reason to wait.
	for _, k := range []KEK{open("transit:transit/kek", tokenFile+"2"), open("transit:elsewhere/kek", tokenFile)} {
		for _, err := range []error{second(k.Unwrap(ctx, wrapped, nil)), second(k.Wrap(ctx, []byte("x"), nil))} {
			if !errors.Is(err, identity.ErrPrecondition) || errors.Is(err, identity.ErrDenied) ||
				errors.Is(err, identity.ErrUnavailable) || !strings.Contains(err.Error(), "Vault at") {
				t.Errorf("a refusal by Vault: %v", err)
			}
		}
	}
	ended, err := vault.New(vault.Config{
		Address: srv.URL, CAFile: caFile, AppRole: &vault.AppRole{RoleID: "r", SecretIDFile: tokenFile},
	})
	if err != nil {
		t.Fatal(err)
	}
	k, err := OpenKEK(ctx, "transit:transit/kek", Options{Vault: ended})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := k.Unwrap(ctx, wrapped, nil); !errors.Is(err, ErrDenied) || errors.Is(err, ErrOpen) ||
		!strings.Contains(err.Error(), "invalid role or secret ID") {
		t.Errorf("a secret ID that has ended, whose owner would be told that the key is lost: %v", err)
	}
	if _, err := open("transit:elsewhere/kek", tokenFile).Unwrap(ctx, wrapped, nil); !errors.Is(err,
		vault.ErrNotFound) {
		t.Errorf("another mount: %v", err)
	}
	if _, err := open("transit:elsewhere/kek", tokenFile).Wrap(ctx, []byte("x"), nil); errors.Is(err, ErrAway) {
		t.Errorf("another mount, which no waiting mends: %v", err)
	}
	away := open("transit:transit/kek", tokenFile)
	srv.Close()
	for _, err := range []error{second(away.Unwrap(ctx, wrapped, nil)), second(away.Wrap(ctx, []byte("x"), nil))} {
		if !errors.Is(err, vault.ErrUnavailable) || !errors.Is(err, ErrAway) || errors.Is(err, ErrOpen) ||
			!errors.Is(err, identity.ErrUnavailable) || errors.Is(err, identity.ErrPrecondition) {
			t.Errorf("a server that is gone: %v", err)
		}
	}
}
