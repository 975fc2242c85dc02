//go:build azure

package kmskey

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/security/keyvault/azkeys"

	"countersign.io/countersign/identity"
)

// vault answers as the REST API of Azure Key Vault does, in this process: no request leaves it. It has one key, "ca",
// and its versions v1, v2 and so on.
type vault struct {
	versions []*ecdsa.PrivateKey // nil: disabled
	noList   bool                // the caller may not list versions
	requests []string
}

// Do implements policy.Transporter.
func (v *vault) Do(req *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	v.ServeHTTP(w, req)
	res := w.Result()
	res.Request = req
	return res, nil
}

func (v *vault) rotate(t testing.TB) *ecdsa.PublicKey {
	t.Helper()
	k, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	v.versions = append(v.versions, k)
	return &k.PublicKey
}

func kid(n int) string { return fmt.Sprintf("https://kv.vault.azure.net/keys/ca/v%d", n) }

func (v *vault) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	answer := func(code int, body any) {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(code)
		_ = json.NewEncoder(w).Encode(body)
	}
	refuse := func(code int, why string) {
		answer(code, map[string]any{"error": map[string]string{"code": why, "message": "no"}})
	}
	if r.Header.Get("Authorization") != "Bearer token" {
		w.Header().Set("WWW-Authenticate",
			`Bearer authorization="https://login.example/tenant", resource="https://vault.azure.net"`)
		refuse(http.StatusUnauthorized, "Unauthorized")
		return
	}
	v.requests = append(v.requests, r.Method+" "+r.URL.Path)
	path := strings.Split(strings.Trim(r.URL.Path, "/"), "/")
	if r.URL.Host != "kv.vault.azure.net" || len(path) < 2 || path[0] != "keys" || path[1] != "ca" {
		refuse(http.StatusNotFound, "KeyNotFound")
		return
	}
	if len(path) == 3 && path[2] == "versions" {
		if v.noList {
			refuse(http.StatusForbidden, "Forbidden")
			return
		}
		var list []any
		for i := range v.versions {
			list = append(list, map[string]any{"kid": kid(i + 1)})
		}
		answer(http.StatusOK, map[string]any{"value": list})
		return
	}
	n := len(v.versions)
	if len(path) > 2 && path[2] != "" {
		if _, err := fmt.Sscanf(path[2], "v%d", &n); err != nil || n < 1 || n > len(v.versions) {
			refuse(http.StatusNotFound, "KeyNotFound")
			return
		}
	}
	key := v.versions[n-1]
	if key == nil {
		refuse(http.StatusForbidden, "Forbidden")
		return
	}
	if r.Method == http.MethodPost && path[len(path)-1] == "sign" {
		var in struct{ Alg, Value string }
		body, _ := io.ReadAll(r.Body)
		_ = json.Unmarshal(body, &in)
		digest, err := base64.RawURLEncoding.DecodeString(in.Value)
		a, b, e := ecdsa.Sign(rand.Reader, key, digest)
		if err != nil || e != nil || in.Alg != "ES256" {
			refuse(http.StatusBadRequest, "BadParameter")
			return
		}
		sig := append(a.FillBytes(make([]byte, 32)), b.FillBytes(make([]byte, 32))...)
		answer(http.StatusOK, map[string]string{"kid": kid(n), "value": base64.RawURLEncoding.EncodeToString(sig)})
		return
	}
	point, err := key.PublicKey.Bytes()
	if err != nil {
		refuse(http.StatusInternalServerError, "InternalError")
		return
	}
	b64 := base64.RawURLEncoding.EncodeToString
	answer(http.StatusOK, map[string]any{
		"key": map[string]any{"kid": kid(n), "kty": "EC", "crv": "P-256", "x": b64(point[1:33]), "y": b64(point[33:])},
	})
}

type somebody struct{}

func (somebody) GetToken(context.Context, policy.TokenRequestOptions) (azcore.AccessToken, error) {
	return azcore.AccessToken{Token: "token", ExpiresOn: time.Now().Add(time.Hour)}, nil
}

// open opens a key of the vault.
func (v *vault) open(t testing.TB, uri string, public crypto.PublicKey) (*Key, error) {
	t.Helper()
	ref, err := parseAzure(uri)
	if err != nil {
		t.Fatal(err)
	}
	client, err := azkeys.NewClient("https://kv.vault.azure.net/", somebody{}, &azkeys.ClientOptions{
		ClientOptions: azcore.ClientOptions{Transport: v, Retry: policy.RetryOptions{MaxRetries: -1}},
	})
	if err != nil {
		t.Fatal(err)
	}
	return openAzureBy(t.Context(), client, ref, public)
}

func signs(t testing.TB, k *Key, public *ecdsa.PublicKey) {
	t.Helper()
	digest := sha256.Sum256([]byte("x"))
	sig, err := k.Sign(rand.Reader, digest[:], crypto.SHA256)
	if err != nil || !public.Equal(k.Public()) || !ecdsa.VerifyASN1(public, digest[:], sig) {
		t.Errorf("%s: %v; it signs as another key", k.URI, err)
	}
}

// TestAzureVersions: an authority's key keeps its version when the vault rotates the key.
func TestAzureVersions(t *testing.T) {
	const bare = "azurekms:name=ca;vault=kv"
	v := &vault{}
	first := v.rotate(t)
	k, err := v.open(t, bare, nil)
	if err != nil || k.URI != bare+"?version=v1" {
		t.Fatalf("opened %v, %v", k, err)
	}
	second := v.rotate(t)
	v.rotate(t)
	signs(t, k, first) // it was opened before
	for uri, want := range map[string]struct {
		public  *ecdsa.PublicKey
		version string
	}{
		bare:                                  {first, "v1"},
		bare + "?version=v1":                  {first, "v1"},
		"azurekms:vault=kv;name=ca":           {second, "v2"},
		"azurekms:vault=kv;name=ca;version=3": {nil, ""},
	} {
		k, err := v.open(t, uri, want.public)
		if want.public == nil {
			if !errors.Is(err, identity.ErrNotFound) {
				t.Errorf("%s: %v", uri, err)
			}
			continue
		}
		if err != nil || k.URI != bare+"?version="+want.version {
			t.Errorf("%s: opened %v, %v", uri, k, err)
			continue
		}
		signs(t, k, want.public)
	}
	// The newest version needs no permission to list versions. For an older one, the error asks for that permission.
	v.noList = true
	if k, err := v.open(t, bare, v.versions[2].Public()); err != nil || k.URI != bare+"?version=v3" {
		t.Errorf("the newest: %v, %v", k, err)
	}
	if _, err := v.open(t, bare, first); !errors.Is(err, identity.ErrUnavailable) ||
		!strings.Contains(err.Error(), `(Forbidden), "no"`) ||
		!strings.Contains(err.Error(), "permission to list") || strings.Contains(err.Error(), "\n") {
		t.Errorf("without the permission to list: %v", err)
	}
	// First the newest version is disabled, then the wanted one.
	v.noList, v.versions[2] = false, nil
	if k, err := v.open(t, bare, first); err != nil || k.URI != bare+"?version=v1" {
		t.Errorf("beside one that is disabled: %v, %v", k, err)
	}
	v.versions[0] = nil
	if _, err := v.open(t, bare, first); !errors.Is(err, identity.ErrNotFound) ||
		!strings.Contains(err.Error(), "enable the right version") {
		t.Errorf("the wanted one is disabled: %v", err)
	}
	if _, err := v.open(t, "azurekms:name=other;vault=kv", nil); !errors.Is(err, identity.ErrNotFound) {
		t.Errorf("an absent key: %v", err)
	}
	if _, err := k.Sign(nil, bytes.Repeat([]byte{1}, 48), crypto.SHA384); err == nil {
		t.Error("signed another digest")
	}
}
