package vaultapi

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

const read = "GET secret/data/shop/db"

func TestPaths(t *testing.T) {
	w := newWorld(t)
	token := w.goodJWT()
	for _, c := range []struct {
		line   string
		status int
		text   string
	}{
		{read, 200, `"data":{"password":"s3cret"}`},
		{read + "?version=1", 200, `"deletion_time":"","destroyed":false,"version":1`},
		{read + "?version=3", 404, `{"errors":[]}`},
		{read + "?version=-1", 400, "whole number"},
		{"GET secret/data/shop/text", 200, `{"value":"s3cret"}`},
		{"GET secret/data/shop/array", 200, `{"value":"[1]"}`},
		{"GET secret/data/shop/bytes", 200, `{"value_base64":"/wA="}`},
		{"GET secret/data/bank/db", 403, `["permission denied"]`},
		{"GET secret/data/shop/../bank/db", 404, "[]"},
		{"GET secret/data/shop/%2e%2e/bank/db", 404, "[]"},
		{"GET secret/data/shop/db%00", 404, "[]"},
		{"GET secret/data/sh%D0%BEp/db", 404, "[]"},
		{"GET secret/data/database/orders", 404, "[]"},
		{"GET secret/shop/db", 400, "secret/data/NAME"},
		{"HEAD secret/data/shop/db", 403, "read-only"},
		{`PUT secret/data/shop/db {"data":{"a":"s3cret"}}`, 403, "read-only"},
		{"DELETE secret/metadata/shop/db", 403, "read-only"},
		{"GET secret/metadata/shop/db", 200, `"current_version":2`},
		{"GET secret/metadata/bank/db", 403, "permission denied"},
		{"LIST secret/metadata/shop", 200, `["array","bytes","db","deep","deep/","text"]`},
		{"GET secret/metadata/shop/deep/?list=true", 200, `["a","b"]`},
		{"LIST secret/metadata", 200, `["shop/"]`},
		{"LIST secret/metadata/bank/", 404, "[]"},
		{"LIST secret/data/shop/db", 405, "unsupported operation"},
		{"GET database/creds/orders", 200, `"database/creds/orders/lease","renewable":false,"lease_duration":60`},
		{"GET database/creds/absent", 400, "unknown role"},
		{"GET database/config/orders", 400, "supports only creds/NAME"},
		{"GET database/static-creds/orders", 400, "supports only creds/NAME"},
		{"GET secret/subkeys/shop/db", 400, "unsupported path"},
		{"GET secret/config", 400, "unsupported path"},
		{"LIST sys/leases/lookup/database/creds", 403, "not supported"},
		{"POST auth/token/lookup", 403, "not supported"},
		{"PUT sys/leases/renew", 400, "not renewable"},
		{"PUT sys/leases/revoke", 403, "dropped when its lease expires"},
		{"GET sys/internal/ui/mounts/secret/shop/db", 200, `"options":{"version":"2"}`},
		{"GET sys/internal/ui/mounts/database/creds/orders", 200, `"type":"database"`},
		{"GET sys/internal/ui/mounts/other", 403, "permission denied"},
		{"POST sys/mounts/other", 403, "permission denied"},
		{"GET sys/policies/acl/default", 403, "permission denied"},
		{"PUT sys/wrapping/unwrap", 400, "wrapping token"},
		{"POST auth/token/create", 403, "permission denied"},
		{"POST auth/approle/login", 400, "not supported"},
		{"GET auth/token/lookup-self", 200, `"ttl":3600`},
		{"GET auth/jwt/login", 405, "unsupported operation"},
		{`POST auth/jwt/login {"jwt":eyJ`, 400, "failed to parse"},
		{"POST auth/jwt/login", 400, "missing jwt"},
		{"POST auth/jwt/login " + strings.Repeat(" ", MaxBody+1), 413, "more than"},
	} {
		w.expect(c.status, c.text, c.line, token)
	}
	w.expect(200, "s3cret", read, [2]string{"Authorization", "bearer " + token})
	w.expect(400, "namespace", read, token, [2]string{"X-Vault-Namespace", "team"})
}

func TestWrappingGetsNoSecret(t *testing.T) {
	w := newWorld(t)
	chain := w.svid(web, time.Hour, w.issuer)
	for _, line := range []string{read, "GET database/creds/orders", "PUT auth/cert/login"} {
		w.expect(400, "wrapping", line, chain, [2]string{"X-Vault-Wrap-TTL", "60s"})
		w.expect(400, "wrapping", line, chain, [2]string{"X-Vault-Wrap-TTL", ""}, [2]string{"x-vault-wrap-ttl", "1"})
	}
	if w.reads != 0 {
		t.Errorf("%d reads", w.reads)
	}
}

func TestRefusedCredentials(t *testing.T) {
	w := newWorld(t)
	chain := w.svid(web, time.Hour, w.issuer)
	w.expect(200, "s3cret", read, chain)
	w.expect(403, "permission denied", read)
	below := w.newCA(w.issuer, identity.BelowMark(spiffeid.RequireFromString("spiffe://example.org/edge")))
	chains := map[string][]*x509.Certificate{
		"another root":       w.svid(web, time.Hour, w.newCA(nil, "root")),
		"a cluster below":    w.svid(web, time.Hour, below, w.issuer),
		"a CA's certificate": {w.issuer.cert},
	}
	good, other := w.login("cert", "", chain), newWorld(t)
	tokens := map[string]string{
		"another key":       w.jwt(newKey(), "j", web, time.Hour, audience),
		"an unknown key":    w.jwt(newKey(), "k", web, time.Hour, audience),
		"another audience":  w.jwt(w.jwtKey, "j", web, time.Hour, "registry"),
		"a second audience": w.jwt(w.jwtKey, "j", web, time.Hour, audience, "registry"),
		"expired":           w.jwt(w.jwtKey, "j", web, 0, audience),
		"no signature":      "eyJhbGciOiJub25lIn0." + strings.Split(w.goodJWT(), ".")[1] + ".",
		"a pod's token":     w.pod,
		"a known leaf":      string(chain[0].Raw),
		"a cut token":       good[:len(good)-4],
		"another cluster's": other.login("jwt", other.goodJWT()),
	}
	for _, id := range []string{
		"spiffe://example.org/countersign/server/a", "spiffe://example.org/countersign/agent/token/a",
		"spiffe://other.org/web", "spiffe://example.org",
	} {
		chains[id], tokens[id] = w.svid(id, time.Hour, w.issuer), w.jwt(w.jwtKey, "j", id, time.Hour, audience)
	}
	for name, c := range chains {
		for _, line := range []string{read, "PUT auth/cert/login"} {
			if status, _ := w.call(line, c); status != 403 {
				t.Errorf("%s, %s: %d", name, line, status)
			}
		}
	}
	for name, token := range tokens {
		if status, _ := w.call(read, token, chain); status != 403 {
			t.Errorf("%s: %d", name, status)
		}
	}
	w.expect(403, "permission denied", `PUT auth/jwt/login {"jwt":"`+good+`"}`) // which would prolong it
}

// Whatever was accepted once, and the token that it got, ends with its time or its authority.
func TestCredentialsEnd(t *testing.T) {
	setState := func(s identity.AuthorityState) func(*world) {
		return func(w *world) { w.authorities[0].State, w.authorities[1].State, w.pod = s, s, "" }
	}
	for name, end := range map[string]func(*world){
		"expired": func(w *world) { w.now = w.now.Add(10 * time.Minute) },
		"tainted": setState(identity.AuthorityTainted),
		"revoked": setState(identity.AuthorityRevoked),
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			chain, token := w.svid(web, 10*time.Minute, w.issuer), w.jwt(w.jwtKey, "j", web, 10*time.Minute, audience)
			all := []any{chain, token, w.login("cert", "", chain), w.login("jwt", token), w.login("kubernetes", w.pod)}
			w.authorities[0].State, w.authorities[1].State = identity.AuthorityRetiring, identity.AuthorityRetiring
			for _, c := range all {
				w.expect(200, "s3cret", read, c)
				w.expect(200, `"lease_duration":600`, "PUT auth/token/renew-self", c)
			}
			end(w)
			for _, c := range all {
				w.expect(403, "permission denied", read, c)
				w.expect(403, "permission denied", "PUT auth/token/renew-self", c)
			}
		})
	}
}

func TestTokens(t *testing.T) {
	w := newWorld(t)
	token := w.login("jwt", w.goodJWT(), "a stale token")
	w.now = w.now.Add(14 * time.Minute)
	w.expect(200, `"lease_duration":60,`, `PUT auth/token/renew-self {"increment":3600}`, token)
	second := newWorld(t) // another member of the cluster
	second.cfg.Open, second.authorities = w.keyring.Open, w.authorities
	second.expect(200, "s3cret", read, token)
	w.now = w.now.Add(time.Minute)
	w.expect(403, "permission denied", read, token)
}

func TestConnectionEndsBeforeItsSVID(t *testing.T) {
	w := newWorld(t)
	start, chain := w.now, w.svid(web, time.Hour, w.issuer)
	for age, want := range map[time.Duration]string{0: "", 59 * time.Minute: "close", 2 * time.Hour: "close"} {
		r, rec := httptest.NewRequest("GET", "/v1/secret/data/shop/db", nil), httptest.NewRecorder()
		w.now, r.TLS = start.Add(age), &tls.ConnectionState{PeerCertificates: chain}
		if w.ServeHTTP(rec, r); rec.Header().Get("Connection") != want || (rec.Code == 200) != (age < time.Hour) {
			t.Errorf("after %v: %d %v", age, rec.Code, rec.Header())
		}
	}
}

func TestRevokeSaysWhatItDid(t *testing.T) {
	const revoke = "PUT auth/token/revoke-self"
	w := newWorld(t)
	svid := w.goodJWT()
	token, other := w.login("jwt", svid), w.login("jwt", svid)
	w.expect(405, "unsupported", "GET auth/token/revoke-self", token)
	w.expect(200, "revoked at this member only", revoke, token)
	w.expect(403, "permission denied", read, token)
	w.expect(200, "nothing was revoked", revoke, svid)
	w.expect(200, "s3cret", read, svid)
	for i := range maxRevoked {
		w.revoked.until[[32]byte{byte(i), byte(i >> 8), byte(i >> 16)}] = w.now.Unix() + 1
	}
	w.expect(200, "nothing was revoked", revoke, other)
	w.now = w.now.Add(time.Minute)
	w.expect(200, "revoked at this member only", revoke, other)
	w.expect(403, "permission denied", read, token)
}

// sharedRevocations stands for the replicated state.
type sharedRevocations struct {
	of    secret.RevokedTokens
	fault error
}

func (s *sharedRevocations) Revoked(id string, t secret.Token) bool {
	return id == s.of.ID && s.of.Has(t)
}

func (s *sharedRevocations) Revoke(_ context.Context, _ Caller, id string, t secret.Token) error {
	if s.fault == nil {
		s.of.ID = id
		s.of.Add(t, 0)
	}
	return s.fault
}

func TestRevocationHoldsAtOtherMembers(t *testing.T) {
	const revoke = "PUT auth/token/revoke-self"
	w, shared := newWorld(t), &sharedRevocations{fault: identity.ErrUnavailable}
	w.cfg.Revocations = shared
	anotherMember := func() { w.Handler = must(New(w.cfg)) }
	token, byPod, kept := w.login("jwt", w.goodJWT()), w.login("kubernetes", w.pod), w.login("jwt", w.goodJWT())
	w.expect(503, "", revoke, token)
	shared.fault = nil
	w.expect(204, "", revoke, token) // the client can try again
	w.expect(204, "", revoke, byPod)
	anotherMember()
	w.expect(403, "invalid token", read, token)
	w.expect(403, "invalid token", read, byPod)
	w.expect(200, "s3cret", read, kept)

	// Once the list has overflowed, the identity's earlier tokens are refused, and it can log in again.
	for range secret.MaxRevokedTokens + 1 {
		w.now = w.now.Add(time.Second)
		w.expect(204, "", revoke, w.login("jwt", w.goodJWT()))
	}
	w.expect(403, "invalid token", read, token)
	w.expect(403, "invalid token", read, kept)
	token = w.login("jwt", w.goodJWT())
	w.expect(200, "s3cret", read, token)

	shared.fault, token = identity.ErrExhausted, w.login("jwt", w.goodJWT())
	w.expect(200, "too many", revoke, token)
	w.expect(403, "invalid token", read, token)
}

func TestUnreadyMember(t *testing.T) {
	w := newWorld(t)
	w.expect(200, `"sealed":false`, "GET sys/health")
	w.unready = identity.ErrUnavailable
	w.expect(503, `"sealed":true`, "GET sys/health")
	w.expect(299, `"sealed":true`, "GET sys/health?sealedcode=299")
	w.expect(200, `"sealed":true`, "GET sys/seal-status")
	w.expect(503, "another member", read, w.goodJWT())
	w.expect(503, "another member", `PUT auth/jwt/login {"jwt":"`+w.goodJWT()+`"}`)
}

func TestUnavailableMemberEndsTheConnection(t *testing.T) {
	w := newWorld(t)
	for unready, want := range map[error]string{nil: "", identity.ErrUnavailable: "close"} {
		r, rec := httptest.NewRequest("GET", "/v1/secret/data/shop/db", nil), httptest.NewRecorder()
		r.Header.Set("X-Vault-Token", w.goodJWT())
		w.unready = unready

		w.ServeHTTP(rec, r)
		if got := rec.Header().Get("Connection"); got != want {
			t.Errorf("with status %d, the header Connection is %q, want %q", rec.Code, got, want)
		}
	}
}

func TestStrangersAreLimited(t *testing.T) {
	w := newWorld(t)
	known, pod := w.goodJWT(), w.login("kubernetes", w.pod)
	w.expect(200, "s3cret", read, known)
	for range strangerBurst - 2 {
		w.expect(403, "permission denied", read, "forged")
	}
	w.expect(429, "rate limit", read, "forged")
	w.expect(200, "s3cret", read, pod)
	w.expect(429, "rate limit", `PUT auth/kubernetes/login {"jwt":"forged"}`)
	w.expect(200, "s3cret", read, known)
	w.now = w.now.Add(time.Second)
	w.expect(403, "permission denied", read, "forged")
}

// No token but the right one reads, and no path reads what the Service denies.
func FuzzRequest(f *testing.F) {
	w := newWorld(f)
	good := w.goodJWT()
	for _, seed := range [][2]string{
		{"secret/data/bank/db", tokenPrefix + "AAAA"}, {"secret/data/shop/../bank/db", "a.b.c"},
		{"database/creds/../bank/db", "eyJhbGciOiJFUzI1NiJ9.e30.AA"},
	} {
		f.Add(seed[0], seed[1])
	}
	w.values = map[string]string{"shop/db": "open", "bank/db": "s3cret"}
	f.Fuzz(func(t *testing.T, path, token string) {
		w.TB, w.limits = t, newLimits(nil)
		w.log.Reset()
		if status, _ := w.call(read, token); status != 403 {
			t.Errorf("status %d", status)
		}
		status, body := w.call("GET "+url.PathEscape(path), good)
		if status == 500 || strings.Contains(body, "s3cret") {
			t.Errorf("%d %s", status, body)
		}
	})
}
