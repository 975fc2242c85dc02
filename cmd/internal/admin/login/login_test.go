package login

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func TestBrowserFlow(t *testing.T) {
	issuer := idptest.New(t)
	provider := &adminv1.LoginProvider{Name: "company", Issuer: issuer.URL, ClientId: "countersign", CaPem: issuer.CA}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(issuer.CA)
	browser := &http.Client{
		Transport:     &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, DisableKeepAlives: true},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	get := func(link string) *http.Response {
		res := must(browser.Get(link))
		res.Body.Close()
		return res
	}
	for name, c := range map[string]struct{ key, value, says string }{
		"unchanged":      {"other", "x", ""},
		"another code":   {"code", "x", "refused the login: invalid_grant"},
		"another issuer": {"iss", "https://other.example.org", "another issuer"},
		"a refusal":      {"error", "access_denied\x1b[2J", "refused the login: access_denied"},
	} {
		t.Run(name, func(t *testing.T) {
			warnings := make(chan string, 2)
			cfg := &Config{Warn: func(s string) { warnings <- s }, Visit: func(link, _ string) {
				back := must(get(link).Location())
				with := func(key, value string) string {
					changed, query := *back, back.Query()
					query.Set(key, value)
					changed.RawQuery = query.Encode()
					return changed.String()
				}
				for _, state := range []string{"", "wrong"} {
					if res := get(with("state", state)); res.StatusCode != http.StatusBadRequest {
						t.Errorf("the state %q got %s", state, res.Status)
					}
				}
				get(with(c.key, c.value))
			}}
			token, _, err := tokens(t.Context(), cfg, provider, "the-nonce")
			if len(warnings) != 1 {
				t.Errorf("%d warnings of a wrong state", len(warnings))
			}
			if c.says != "" {
				if !errors.Is(err, identity.ErrUnauthenticated) || !strings.Contains(err.Error(), c.says) ||
					strings.Contains(err.Error(), "\x1b") {
					t.Errorf("got %q", err)
				}
				return
			}
			payload := must(base64.RawURLEncoding.DecodeString(strings.Split(must(token, err), ".")[1]))
			if !strings.Contains(string(payload), `"nonce":"the-nonce"`) {
				t.Errorf("the token has %s", payload)
			}
		})
	}
}

func TestGoogleDemandsAClientSecret(t *testing.T) {
	issuer := idptest.New(t)
	issuer.Behave(idptest.Google())
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(issuer.CA)
	browser := &http.Client{
		Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, DisableKeepAlives: true},
	}
	cfg := &Config{Visit: func(link, _ string) {
		if must(browser.Get(link)).Body.Close(); strings.Contains(link, idptest.GoogleSecret) {
			t.Errorf("the link is %s", link)
		}
	}}
	p := &adminv1.LoginProvider{Issuer: issuer.URL, ClientId: "countersign", CaPem: issuer.CA}
	if _, _, err := tokens(t.Context(), cfg, p, "n"); !strings.Contains(fmt.Sprint(err), "--client-secret") {
		t.Errorf("without the secret: %v", err)
	}
	p.ClientSecret = idptest.GoogleSecret
	if _, _, err := tokens(t.Context(), cfg, p, "n"); err != nil {
		t.Error(err)
	}
}

func TestDeviceEndpointGetsTheClientSecret(t *testing.T) {
	issuer := idptest.New(t)
	issuer.Behave(idptest.Habits{Secret: "known", Confidential: true})
	cfg := &Config{Device: true, Visit: func(string, string) {}}
	for secret, works := range map[string]bool{"": false, "known": true} {
		p := &adminv1.LoginProvider{Issuer: issuer.URL, ClientId: "countersign", CaPem: issuer.CA, ClientSecret: secret}
		if _, _, err := tokens(t.Context(), cfg, p, "n"); (err == nil) != works {
			t.Errorf("with the secret %q: %v", secret, err)
		}
	}
}

func TestTokenTooLargeForAMember(t *testing.T) {
	_, err := logIn(t.Context(), nil, &adminv1.LogInRequest{IdToken: strings.Repeat("x", maxTokenBytes+1)})
	if !strings.Contains(fmt.Sprint(err), "only the groups that have a Countersign role") {
		t.Errorf("got %v", err)
	}
}

// None of these providers gets a link shown or opened.
func TestFaultyProviders(t *testing.T) {
	for name, c := range map[string]struct {
		fields string // of the discovery document, beside the issuer
		device bool
		says   string
	}{
		"a link to a file":     {`"authorization_endpoint":"file:///x"`, false, "not an https URL"},
		"no device flow":       {`"x":1`, true, "without --device"},
		"a plaintext endpoint": {`"device_authorization_endpoint":"http://HOST/device"`, true, "does not use https"},
		"an endless document":  {`"x":"` + strings.Repeat("x", maxAnswer) + `"`, false, "too large"},
		"down":                 {"", false, "the admin socket on a member still works"},
	} {
		t.Run(name, func(t *testing.T) {
			server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if c.fields == "" {
					w.WriteHeader(http.StatusBadGateway)
				}
				fmt.Fprintf(w, `{"issuer":"https://%s",%s}`, r.Host, strings.ReplaceAll(c.fields, "HOST", r.Host))
			}))
			defer server.Close()
			pem := "-----BEGIN CERTIFICATE-----\n" + base64.StdEncoding.EncodeToString(server.Certificate().Raw) +
				"\n-----END CERTIFICATE-----\n"
			cfg := &Config{Device: c.device, Visit: func(link, _ string) { t.Fatalf("it shows %s", link) }}
			_, _, err := tokens(t.Context(), cfg, &adminv1.LoginProvider{Issuer: server.URL, CaPem: []byte(pem)}, "")
			if err == nil || !strings.Contains(err.Error(), c.says) {
				t.Errorf("got %v", err)
			}
		})
	}
}

// signer is a certificate's key, and its chain up to the root.
type signer struct {
	key   *ecdsa.PrivateKey
	chain []*x509.Certificate
}

// sign makes a leaf if the name is a SPIFFE ID, and else a CA with that organizational unit.
func (s signer) sign(name string) signer {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	c := &x509.Certificate{
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour), BasicConstraintsValid: true,
	}
	if strings.HasPrefix(name, "spiffe:") {
		c.URIs, c.KeyUsage = []*url.URL{must(url.Parse(name))}, x509.KeyUsageDigitalSignature
	} else {
		c.IsCA, c.KeyUsage, c.Subject = true, x509.KeyUsageCertSign, pkix.Name{OrganizationalUnit: []string{name}}
	}
	parent, by := c, key
	if s.key != nil {
		parent, by = s.chain[0], s.key
	}
	c = must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, c, parent, key.Public(), by))))
	return signer{key, append([]*x509.Certificate{c}, s.chain...)}
}

func TestVerifyMember(t *testing.T) {
	const member = "spiffe://example.org/countersign/member/m1"
	mark := func(name string) string {
		return identity.BelowMark(spiffeid.RequireFromString("spiffe://example.org/" + name))
	}
	root := signer{}.sign("root")
	revoked, east := root.sign("revoked"), root.sign(mark("east")).sign("issuer").sign(member).chain
	own, west := root.sign("issuer").sign(member).chain, root.sign(mark("west")).sign("issuer").sign(member).chain
	for name, c := range map[string]struct {
		shown, earlier []*x509.Certificate
		downstream     bool
		says           string
	}{
		"a member":            {shown: own},
		"another root":        {shown: signer{}.sign("root").sign(member).chain, says: "does not chain to your CA pin"},
		"a copy of the root":  {shown: append(signer{}.sign("root").sign(member).chain, root.chain...), says: "x509"},
		"no CA yet":           {shown: signer{}.sign(member).chain, says: "self-signed"},
		"a workload":          {shown: root.sign("spiffe://example.org/web").chain, says: "not a member"},
		"a revoked authority": {shown: revoked.sign("issuer").sign(member).chain, says: "revoked"},
		"a cluster below":     {shown: east, says: "--downstream"},
		"a cluster below that hides its mark": {
			shown: slices.Concat(east[:1], slices.Repeat(root.chain, 20), east[1:]), says: "--downstream",
		},
		"the cluster below that is meant": {shown: east, downstream: true},
		"the same cluster below again":    {shown: east, earlier: east},
		"its sibling":                     {shown: west, earlier: east, says: "another cluster"},
	} {
		m := &members{
			cfg: &Config{Downstream: c.downstream}, earlier: c.earlier,
			pins: []string{node.Pin(root.chain[0].RawSubjectPublicKeyInfo)},
		}
		m.revoked.Add(distrust.Hash(revoked.chain[0].RawSubjectPublicKeyInfo))
		if err := m.verify(c.shown); (err == nil) != (c.says == "") || !strings.Contains(fmt.Sprint(err), c.says) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
