package member

import (
	"crypto/tls"
	"encoding/json"
	"io"
	"net/http"
	"testing"
	"time"

	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/identity"
)

// With an issuer, OIDC discovery is served under the issuer's path and rotations wait for cached keys to expire.
// Without one, neither happens.
func TestOIDCIsServed(t *testing.T) {
	t.Parallel()
	// It is the documents that are looked at, not the certificate, which is an SVID here.
	client := &http.Client{
		Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}, Timeout: time.Minute,
	}
	get := func(m *member, path string, into any) int {
		t.Helper()
		res, err := client.Get("https://" + m.c.Public.Listen + path)
		if err != nil {
			t.Fatal(err)
		}
		defer res.Body.Close()
		raw, err := io.ReadAll(res.Body)
		if err != nil {
			t.Fatal(err)
		}
		if res.StatusCode == http.StatusOK {
			if err := json.Unmarshal(raw, into); err != nil {
				t.Fatalf("%s: %v", raw, err)
			}
		}
		return res.StatusCode
	}
	var found struct {
		Issuer string `json:"issuer"`
		Keys   string `json:"jwks_uri"`
	}
	var keys struct {
		Keys []map[string]any `json:"keys"`
	}
	start := func(more string) *member {
		m, _, _ := startMember(t, testConfig(t, "public: {listen: "+freeAddress(t)+"}", more))
		return m
	}
	with := start("oidc: {issuer: 'https://id.with.test/a', max_age: 1m}")
	if code := get(with, "/a"+federation.DiscoveryPath, &found); code != http.StatusOK ||
		found.Issuer != "https://id.with.test/a" || found.Keys != "https://id.with.test/a/keys" {
		t.Errorf("%d %+v", code, found)
	}
	if code := get(with, "/a"+federation.KeysPath, &keys); code != http.StatusOK || len(keys.Keys) != 1 ||
		keys.Keys[0]["use"] != "sig" || keys.Keys[0]["kid"] == "" {
		t.Errorf("%d %v", code, keys)
	}
	if code := get(with, federation.KeysPath, &keys); code != http.StatusNotFound {
		t.Errorf("without the issuer's path: %d", code)
	}
	without := start("")
	for _, path := range []string{federation.DiscoveryPath, federation.KeysPath} {
		if code := get(without, path, &keys); code != http.StatusNotFound {
			t.Errorf("%s without an issuer: %d", path, code)
		}
	}
	mounted := &member{c: testConfig(t)}
	mounted.c.Kubernetes.Bundle.Namespaces = "countersign.io/bundle=true"
	for _, c := range []struct {
		m    *member
		kind identity.AuthorityKind
		want time.Duration
	}{
		{with, identity.AuthorityJWT, 2 * time.Minute}, {with, identity.AuthorityX509, 0},
		{without, identity.AuthorityJWT, 0},
		{mounted, identity.AuthorityX509, kubeletRefresh}, {mounted, identity.AuthorityJWT, kubeletRefresh},
	} {
		if got := c.m.publishAhead(c.kind); got != c.want {
			t.Errorf("%s with issuer %q waits for %v", c.kind, c.m.c.OIDC.Issuer, got)
		}
	}
}
