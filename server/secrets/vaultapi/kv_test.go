package vaultapi

import (
	"context"
	"encoding/json"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
)

func TestFieldsOfASavedFile(t *testing.T) {
	for value, want := range map[string]string{
		"\ufeff{\"a\":1}":  "{\"a\":1,\"value\":\"\ufeff{\\\"a\\\":1}\"}",
		"{\"a\":\"\xe4\"}": `{"value_base64":"eyJhIjoi5CJ9"}`,
	} {
		if got, err := json.Marshal(dataOf([]byte(value))); err != nil || string(got) != want {
			t.Errorf("%q gives %s (%v), want %s", value, got, err, want)
		}
	}
}

func TestRepeatedSlashes(t *testing.T) {
	w := newWorld(t)
	token := w.login("/kubernetes/", w.pod)
	for _, path := range []string{"secret/data//shop/db", "/secret/data/shop/db", "secret//data/shop///db"} {
		w.expect(200, "s3cret", "GET "+path, token)
	}
	w.expect(200, `["a","b"]`, "LIST secret/metadata//shop/deep//", token)
	w.expect(200, `"version":"2"`, "GET sys/internal/ui/mounts//secret/shop/db", token)
	w.expect(403, "permission denied", "GET secret/data//bank/db", token)
	w.expect(404, "[]", "GET secret/data//database/orders", token)

	answer := httptest.NewRecorder()
	w.ServeHTTP(answer, httptest.NewRequest("GET", "https://vault.test//v1/sys/health", nil))
	if answer.Code != 200 {
		t.Errorf("an address that ends in a slash gets status %d, want 200", answer.Code)
	}
}

func TestSeveralMounts(t *testing.T) {
	w := newWorld(t)
	w.cfg.KVMounts = map[string]string{"kv": "apps/", "team/infra/": "infra/", "logins": "database/"}
	w.Handler = must(New(w.cfg))
	w.values = map[string]string{
		"apps/db": "one", "infra/db": "two", "apps/database/orders": "three", "database/orders": "s3cret",
		"db": "s3cret", "apps": "s3cret", "apps2/db": "s3cret",
	}

	token := w.goodJWT()
	w.expect(200, `"one"`, "GET kv/data/db", token)
	w.expect(200, `"two"`, "GET team/infra/data/db", token)
	w.expect(200, `"three"`, "GET kv/data/database/orders", token)
	w.expect(200, "current_version", "GET kv/metadata/database/orders", token)
	w.expect(200, `["database/","db"]`, "LIST kv/metadata", token)
	w.expect(200, `["orders"]`, "LIST kv/metadata/database/", token)
	w.expect(200, `"path":"team/infra/"`, "GET sys/internal/ui/mounts/team/infra/db", token)
	w.expect(400, "unsupported path", "GET kv/config", token)
	w.expect(403, "kv/, logins/, team/infra/", "GET secret/data/db", token)
	for _, line := range []string{
		"GET kv/data", "GET kv/data/", "GET kv/data/../db", "GET logins/data/orders", "LIST logins/metadata",
	} {
		w.expect(404, "[]", line, token)
	}

	w.cfg.KVMount = "secret"
	if _, err := New(w.cfg); err == nil {
		t.Error("KVMount was accepted beside KVMounts")
	}
}

func TestUnservedMount(t *testing.T) {
	w := newWorld(t)
	var noted []string
	w.cfg.NoteUnserved = func(ctx context.Context, c Caller, directory string) error {
		_, err := w.Identify(ctx, c)
		if err == nil {
			noted = append(noted, directory)
		}
		return err
	}
	token := w.login("kubernetes", w.pod)

	for _, line := range []string{
		"GET infra/data/dns", "LIST infra/metadata", "GET secrets/data/shop/db", "PUT auth/other/lookup/" + token,
	} {
		if body := w.expect(403, "permission denied: no mount", line, token); strings.Contains(body, "invalid token") {
			t.Errorf("%.30s: the answer %s makes Vault Agent log in again", line, body)
		}
	}

	// Clients go on after these, and only after a 404.
	for _, line := range []string{
		"GET secret/data/shop/absent", "GET secret/data/shop,prod", "LIST secret/metadata/absent",
	} {
		w.expect(404, "", line, token)
	}

	// Only a caller that still has an identity learns the mounts.
	w.expect(403, `["permission denied"]`, "GET infra/data/dns")
	w.pod = ""
	w.expect(403, "invalid token", "GET infra/data/dns", token)

	if want := []string{"infra/", "infra/", "secrets/", "auth/"}; !slices.Equal(noted, want) {
		t.Errorf("the noted directories are %q, want %q", noted, want)
	}
}
