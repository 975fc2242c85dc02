//go:build azure

package seal

import (
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
)

// TestAzureWaitsForCredentials runs Azure's SDK against a vault and a token service on loopback. The vault challenges
// as "Authentication, requests and responses" of Key Vault's documentation says. The token service is that of App
// Service, so the SDK has no reason to ask a machine's metadata address.
func TestAzureWaitsForCredentials(t *testing.T) {
	var assigned atomic.Bool
	tokens := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if !assigned.Load() {
			http.Error(w, `{"statusCode": 400, "message": "no such identity yet"}`, http.StatusBadRequest)
			return
		}
		fmt.Fprint(w, `{"access_token": "token", "expires_on": "32503680000", "token_type": "Bearer"}`)
	}))
	defer tokens.Close()
	vault := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.Header.Get("Authorization") == "":
			w.Header().Set("WWW-Authenticate", `Bearer authorization="`+tokens.URL+`/tenant", resource="https://`+
				strings.TrimPrefix(r.Host, "127.")+`"`)
			w.WriteHeader(http.StatusUnauthorized)
		case strings.Contains(r.URL.Path, "/absent"):
			http.Error(w, `{"error": {"code": "KeyNotFound"}}`, http.StatusNotFound)
		default:
			fmt.Fprintf(w, `{"key": {"kid": "https://%s/keys/key/1"}}`, r.Host)
		}
	}))
	defer vault.Close()
	roots := filepath.Join(t.TempDir(), "roots.pem")
	if err := os.WriteFile(roots, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: vault.Certificate().Raw}),
		0o600); err != nil {
		t.Fatal(err)
	}
	for _, v := range os.Environ() {
		name, _, _ := strings.Cut(v, "=")
		if strings.HasPrefix(name, "AZURE_") || strings.HasPrefix(name, "IDENTITY_") {
			t.Setenv(name, "")
		}
	}
	for name, value := range map[string]string{
		"SSL_CERT_FILE": roots, "IDENTITY_ENDPOINT": tokens.URL, "IDENTITY_HEADER": "header",
		"AZURE_AUTHORITY_HOST": vault.URL,
		"AZURE_AD_RESOURCE":    strings.TrimPrefix(vault.URL, "https://127."), // the vault's name is 127
	} {
		t.Setenv(name, value)
	}
	open := func(source, key string) error {
		t.Setenv("AZURE_TOKEN_CREDENTIALS", source) // the only one that the SDK tries
		_, err := OpenKEK(t.Context(), "azurekeyvault:127/"+key, Options{})
		return err
	}
	for source, says := range map[string]string{
		"ManagedIdentityCredential": "no such identity yet", "EnvironmentCredential": "EnvironmentCredential",
	} {
		if err := open(source, "key"); !errors.Is(err, ErrAway) || !strings.Contains(err.Error(), says) {
			t.Errorf("%s: got %v, want a wait with %q", source, err, says)
		}
	}
	assigned.Store(true)
	if err := open("ManagedIdentityCredential", "key"); err != nil {
		t.Errorf("with an identity: %v", err)
	}
	if err := open("ManagedIdentityCredential", "absent"); errors.Is(err, ErrAway) ||
		!strings.Contains(fmt.Sprint(err), "KeyNotFound") {
		t.Errorf("a key that does not exist: %v", err)
	}
}
