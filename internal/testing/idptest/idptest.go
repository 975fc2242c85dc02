// Package idptest is an OpenID Connect issuer on loopback, for tests. It publishes a discovery document and a key set,
// and signs whatever claims it is given. By default it follows the standards; habits.go has the ways of real providers.
package idptest

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"encoding/pem"
	"maps"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
)

// Issuer serves until its test ends.
type Issuer struct {
	URL     string       // its iss
	CA      []byte       // PEM; verifies its TLS certificate
	Fetches atomic.Int64 // of the key set
	// UserInfos counts the requests to the UserInfo endpoint.
	UserInfos atomic.Int64

	t    testing.TB
	key  atomic.Pointer[jose.JSONWebKey]
	keys atomic.Pointer[http.HandlerFunc]

	grants sync.Map // the form of each login request, by its code

	habits         atomic.Pointer[Habits]
	subjects       sync.Map // by access token
	userInfoStatus atomic.Int64
}

// New starts an issuer with one key.
func New(t testing.TB) *Issuer {
	i := &Issuer{t: t}
	i.Rotate()
	i.Behave(Habits{})
	mux := http.NewServeMux()
	mux.HandleFunc("GET /.well-known/openid-configuration", func(w http.ResponseWriter, r *http.Request) {
		url := "https://" + r.Host
		_ = json.NewEncoder(w).Encode(map[string]any{
			"issuer": url, "jwks_uri": url + "/keys", "authorization_endpoint": url + "/auth",
			"token_endpoint": url + "/token", "device_authorization_endpoint": url + "/device",
			"userinfo_endpoint": url + "/userinfo", "scopes_supported": i.habits.Load().Scopes,
		})
	})
	i.serveLogins(mux)
	mux.HandleFunc("GET /keys", func(w http.ResponseWriter, r *http.Request) {
		i.Fetches.Add(1)
		if serve := i.keys.Load(); serve != nil && *serve != nil {
			(*serve)(w, r)
			return
		}
		_, _ = w.Write(i.JWKS())
	})
	server := httptest.NewTLSServer(mux)
	t.Cleanup(server.Close)
	i.URL, i.CA = server.URL, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	return i
}

// ServeKeys replaces the handler of the key set; nil restores it.
func (i *Issuer) ServeKeys(serve http.HandlerFunc) { i.keys.Store(&serve) }

// Rotate replaces the key by one with a new ID.
func (i *Issuer) Rotate() {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	i.check(err)
	i.key.Store(&jose.JSONWebKey{Key: key, KeyID: rand.Text(), Algorithm: string(jose.ES256), Use: "sig"})
}

// JWKS returns the current key set.
func (i *Issuer) JWKS() []byte {
	raw, err := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{i.key.Load().Public()}})
	i.check(err)
	return raw
}

// Token signs a token of a CI job of acme/shop, for the audience countersign and five minutes. changes replace its
// claims, and a nil value removes one.
func (i *Issuer) Token(changes map[string]any) string {
	now := time.Now()
	claims := map[string]any{
		"iss": i.URL, "aud": "countersign", "iat": now.Unix(), "exp": now.Add(5 * time.Minute).Unix(),
		"sub": "repo:acme/shop:ref:refs/heads/main", "repository": "acme/shop", "repository_id": "74",
		"repository_owner": "acme", "repository_owner_id": "4711", "ref": "refs/heads/main",
		"head_ref": "", "run_id": "9", "jti": rand.Text(),
	}
	maps.Copy(claims, changes)
	maps.DeleteFunc(claims, func(_ string, v any) bool { return v == nil })
	payload, err := json.Marshal(claims)
	i.check(err)
	return i.Sign(payload)
}

// Sign signs any payload.
func (i *Issuer) Sign(payload []byte) string {
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: i.key.Load()}, nil)
	i.check(err)
	signed, err := signer.Sign(payload)
	i.check(err)
	token, err := signed.CompactSerialize()
	i.check(err)
	return token
}

func (i *Issuer) check(err error) {
	if err != nil {
		i.t.Fatal(err)
	}
}
