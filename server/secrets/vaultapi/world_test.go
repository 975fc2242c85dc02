package vaultapi

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"log/slog"
	"math/big"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/seal"
)

const (
	web      = "spiffe://example.org/web"
	audience = "vault.example.org"
)

// world is a Handler with one authority of each kind. It is also the Service, in which web may read all but bank/.
type world struct {
	testing.TB
	*Handler
	now          time.Time
	root, issuer *signer
	jwtKey       *ecdsa.PrivateKey
	authorities  []identity.Authority
	keyring      *seal.Keyring
	unready      error
	pod          string // the one token that is accepted
	values       map[string]string
	reads        int
	log          bytes.Buffer
}

type signer struct {
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func newKey() *ecdsa.PrivateKey { return must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)) }

func newWorld(t testing.TB) *world {
	w := &world{TB: t, now: time.Unix(1_800_000_000, 0), jwtKey: newKey(), keyring: must(seal.NewKeyring())}
	w.root = w.newCA(nil, "root")
	w.issuer = w.newCA(w.root, "issuer")
	w.authorities = []identity.Authority{
		{ID: "x", Kind: identity.AuthorityX509, State: identity.AuthorityActive, Cert: w.root.cert.Raw},
		{
			ID: "j", Kind: identity.AuthorityJWT, State: identity.AuthorityActive,
			PublicKey: must(x509.MarshalPKIXPublicKey(w.jwtKey.Public())),
		},
	}
	w.pod = w.jwt(newKey(), "kube", "system:serviceaccount:shop:web", 10*time.Minute, "countersign")
	w.values = map[string]string{
		"shop/db": `{"password":"s3cret"}`, "shop/text": "s3cret", "shop/bytes": "\xff\x00", "shop/array": "[1]",
		"shop/deep/a": "1", "shop/deep/b": "2", "shop/deep": "3", "bank/db": "s3cret",
		"database/orders": `{"username":"u","password":"s3cret"}`,
	}
	w.Handler = must(New(Config{
		TrustDomain: spiffeid.RequireTrustDomainFromString("example.org"), Audience: audience,
		TokenTTL: 15 * time.Minute, Service: w, Authorities: func() []identity.Authority { return w.authorities },
		Seal: w.keyring.Seal, Open: w.keyring.Open, Ready: func() error { return w.unready },
		Now: func() time.Time { return w.now },
		Log: slog.New(slog.NewTextHandler(&w.log, &slog.HandlerOptions{Level: slog.LevelDebug})),
	}))
	t.Cleanup(func() {
		for _, leak := range []string{"s3cret", tokenPrefix, "eyJ"} {
			if strings.Contains(w.log.String(), leak) {
				t.Errorf("the log has %q:\n%s", leak, &w.log)
			}
		}
	})
	return w
}

func (w *world) sign(parent *signer, c *x509.Certificate, life time.Duration) *signer {
	s := &signer{c, newKey()}
	if parent == nil {
		parent = s
	}
	c.SerialNumber, c.NotBefore, c.NotAfter = big.NewInt(10), w.now, w.now.Add(life)
	der := must(x509.CreateCertificate(rand.Reader, c, parent.cert, s.key.Public(), parent.key))
	s.cert = must(x509.ParseCertificate(der))
	return s
}

func (w *world) newCA(parent *signer, unit string) *signer {
	return w.sign(parent, &x509.Certificate{
		Subject: pkix.Name{OrganizationalUnit: []string{unit}}, IsCA: true, BasicConstraintsValid: true,
		KeyUsage: x509.KeyUsageCertSign,
	}, 24*time.Hour)
}

// svid returns a chain whose leaf the first of the issuers has signed.
func (w *world) svid(id string, life time.Duration, issuers ...*signer) []*x509.Certificate {
	leaf := &x509.Certificate{URIs: []*url.URL{must(url.Parse(id))}, KeyUsage: x509.KeyUsageDigitalSignature}
	chain := []*x509.Certificate{w.sign(issuers[0], leaf, life).cert}
	for _, s := range issuers {
		chain = append(chain, s.cert)
	}
	return chain
}

func (w *world) jwt(key *ecdsa.PrivateKey, kid, id string, life time.Duration, aud ...string) string {
	s := must(jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: key, KeyID: kid}}, nil))
	claims := jwt.Claims{Subject: id, Audience: aud, Expiry: jwt.NewNumericDate(w.now.Add(life))}
	return must(jwt.Signed(s).Claims(claims).Serialize())
}

func (w *world) goodJWT() string { return w.jwt(w.jwtKey, "j", web, time.Hour, audience) }

// call sends "METHOD path [body]". A chain, a token or a header says who calls.
func (w *world) call(line string, with ...any) (int, string) {
	w.Helper()
	parts := append(strings.SplitN(line, " ", 3), "")
	r := httptest.NewRequest(parts[0], "/v1/"+parts[1], strings.NewReader(parts[2]))
	for _, x := range with {
		switch x := x.(type) {
		case []*x509.Certificate:
			r.TLS = &tls.ConnectionState{PeerCertificates: x}
		case string:
			r.Header.Set("X-Vault-Token", x)
		case [2]string:
			r.Header.Add(x[0], x[1])
		}
	}
	rec := httptest.NewRecorder()
	w.ServeHTTP(rec, r)
	body := rec.Body.String()
	if rec.Header().Get("Cache-Control") != "no-store" ||
		rec.Code != http.StatusNoContent && !json.Valid([]byte(body)) {
		w.Errorf("%s: %v %q", parts[1], rec.Header(), body)
	}
	if rec.Code != http.StatusOK && (strings.Contains(body, "s3cret") || strings.Contains(body, "eyJ")) {
		w.Errorf("%s: the refusal gives something away: %s", parts[1], body)
	}
	return rec.Code, body
}

func (w *world) expect(status int, text, line string, with ...any) string {
	w.Helper()
	got, body := w.call(line, with...)
	if got != status || !strings.Contains(body, text) {
		w.Errorf("%.80s: got %d %s, want %d with %s", line, got, body, status, text)
	}
	return body
}

func (w *world) login(method, shown string, with ...any) string {
	w.Helper()
	var answer struct {
		Auth struct {
			Token string `json:"client_token"`
		}
	}
	body := w.expect(200, tokenPrefix, "PUT auth/"+method+`/login {"role":"any","jwt":"`+shown+`"}`, with...)
	if err := json.Unmarshal([]byte(body), &answer); err != nil {
		w.Fatal(err)
	}
	return answer.Auth.Token
}

func (w *world) Identify(_ context.Context, c Caller) ([]string, error) {
	if c.PodToken == "" {
		return []string{c.ID.String()}, nil
	}
	if c.PodToken != w.pod || !c.ID.IsZero() {
		return nil, identity.ErrUnauthenticated
	}
	return []string{web}, nil
}

func (w *world) Versions(ctx context.Context, c Caller, name string) ([]Version, error) {
	if _, err := w.Identify(ctx, c); err != nil || strings.HasPrefix(name, "bank/") {
		return nil, identity.ErrDenied
	}
	if _, ok := w.values[name]; !ok {
		return nil, identity.ErrNotFound
	}
	return []Version{{Number: 1, Created: w.now}, {Number: 2, Created: w.now, Expires: w.now.Add(time.Minute)}}, nil
}

func (w *world) Read(ctx context.Context, c Caller, name string, version uint64) (Secret, error) {
	all, err := w.Versions(ctx, c, name)
	if err != nil {
		return Secret{}, err
	}
	if version > 2 {
		return Secret{}, identity.ErrNotFound
	}
	w.reads++
	return Secret{Version: all[(version+1)%2], ID: "lease", Value: []byte(w.values[name])}, nil
}

// List has pages of two names.
func (w *world) List(_ context.Context, _ Caller, prefix, after string) (names []string, next string, _ error) {
	for name := range w.values {
		if strings.HasPrefix(name, prefix) && name > after && !strings.HasPrefix(name, "bank/") {
			names = append(names, name)
		}
	}
	if slices.Sort(names); len(names) > 2 {
		return names[:2], names[1], nil
	}
	return names, "", nil
}

func (w *world) Note(_ Caller, _ string, err error) { w.cfg.Log.Info("noted", "error", err) }
