package member

import (
	"crypto/tls"
	"encoding/json"
	"io"
	"net/http"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"

	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/identity"
)

// With an issuer, OIDC discovery is served under the issuer's path and rotations wait for cached keys to expire.
// With only jwt_issuer, neither happens.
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
	without := start("jwt_issuer: spire")
	for _, path := range []string{federation.DiscoveryPath, federation.KeysPath} {
		if code := get(without, path, &keys); code != http.StatusNotFound {
			t.Errorf("%s without oidc.issuer: %d", path, code)
		}
	}
	for m, want := range map[*member]string{with: "https://id.with.test/a", without: "spire"} {
		if got := issuerClaim(t, m); got != want {
			t.Errorf("iss = %v, want %s", got, want)
		}
	}
	for _, c := range []struct {
		m    *member
		kind identity.AuthorityKind
		want time.Duration
	}{
		{with, identity.AuthorityJWT, 2 * time.Minute}, {with, identity.AuthorityX509, 0},
		{without, identity.AuthorityJWT, 0},
	} {
		if got := c.m.publishAhead(c.kind); got != c.want {
			t.Errorf("%s with issuer %q waits for %v", c.kind, c.m.c.OIDC.Issuer, got)
		}
	}
}

// issuerClaim returns the iss of a JWT-SVID that the member signs.
func issuerClaim(t *testing.T, m *member) any {
	t.Helper()
	audience := []string{"api"}
	prepared, err := m.ca.PrepareJWT(spiffeid.RequireFromPath(m.td, "/web"), audience, 0)
	if err != nil {
		t.Fatal(err)
	}
	token, err := prepared.Issue()
	if err != nil {
		t.Fatal(err)
	}
	svid, err := jwtsvid.ParseInsecure(token.Token, audience)
	if err != nil {
		t.Fatal(err)
	}
	return svid.Claims["iss"]
}
