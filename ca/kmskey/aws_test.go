//go:build aws

package kmskey

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
)

// fakeKMS serves keys by their exact names, and points the SDK at itself.
func fakeKMS(t *testing.T, keys map[string]*ecdsa.PrivateKey) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var req struct {
			KeyID   string `json:"KeyId"`
			Message []byte
		}
		_ = json.NewDecoder(r.Body).Decode(&req)
		key := keys[req.KeyID]
		if key == nil {
			code := "NotFoundException"
			if req.KeyID == "alias/Denied" {
				code = "AccessDeniedException"
			}
			w.WriteHeader(http.StatusBadRequest)
			_ = json.NewEncoder(w).Encode(map[string]string{"__type": code, "message": req.KeyID})
			return
		}
		public, _ := x509.MarshalPKIXPublicKey(key.Public())
		signature, _ := ecdsa.SignASN1(rand.Reader, key, req.Message)
		_ = json.NewEncoder(w).Encode(map[string][]byte{"PublicKey": public, "Signature": signature})
	}))
	t.Cleanup(s.Close)
	for name, value := range map[string]string{
		"AWS_ENDPOINT_URL": s.URL, "AWS_ENDPOINT_URL_KMS": s.URL, "AWS_ACCESS_KEY_ID": "id",
		"AWS_SECRET_ACCESS_KEY": "secret", "AWS_EC2_METADATA_DISABLED": "true", "AWS_PROFILE": "",
		"AWS_CONFIG_FILE": os.DevNull, "AWS_SHARED_CREDENTIALS_FILE": os.DevNull,
	} {
		t.Setenv(name, value)
	}
}

func TestAWSAliasKeepsItsCapitals(t *testing.T) {
	const arn = "arn:aws:kms:eu-west-1:1:alias/Prod/Root"
	keys := map[string]*ecdsa.PrivateKey{}
	for _, name := range []string{"alias/Root", "alias/root", "alias/old", arn, "12ab"} {
		keys[name], _ = ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	}
	fakeKMS(t, keys)
	digest := sha256.Sum256(nil)
	for id, want := range map[string]string{
		"alias/Root": "alias/Root", "alias/root": "alias/root", arn: arn, "12AB": "12ab", "alias/Old": "alias/old",
	} {
		key, err := Open(t.Context(), "awskms:key-id="+id+";region=eu-west-1", nil)
		if err != nil {
			t.Fatalf("%s: %v", id, err)
		}
		signature, err := key.Sign(rand.Reader, digest[:], crypto.SHA256)
		if err != nil || !ecdsa.VerifyASN1(&keys[want].PublicKey, digest[:], signature) {
			t.Errorf("%s did not sign with %s: %v", id, want, err)
		}
	}
	for id, says := range map[string]string{"alias/None": "NotFoundException: alias/None", "alias/Denied": "kms:Sign"} {
		if _, err := Open(t.Context(), "awskms:key-id="+id+";region=eu-west-1", nil); err == nil ||
			!strings.Contains(err.Error(), says) {
			t.Errorf("%s: %v: want %s", id, err, says)
		}
	}
}

func TestAWSKeyInUseStaysInLowerCase(t *testing.T) {
	keys := map[string]*ecdsa.PrivateKey{}
	for _, name := range []string{"alias/Root", "alias/root", "alias/denied"} {
		keys[name], _ = ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	}
	fakeKMS(t, keys)
	for inUse, id := range map[string]string{
		"alias/Root": "alias/Root", "alias/root": "alias/Root", "alias/denied": "alias/Denied",
	} {
		want := &keys[inUse].PublicKey
		key, err := Open(t.Context(), "awskms:key-id="+id+";region=eu-west-1", want)
		if err != nil || !want.Equal(key.Public()) {
			t.Errorf("%s did not open %s: %v", id, inUse, err)
		}
	}
}
