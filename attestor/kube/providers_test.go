package kube

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
)

// providerRig is a verifier whose clock is ahead by a settable time, with the provider ci.
type providerRig struct {
	*Verifier
	ci    *idptest.Issuer
	ahead atomic.Int64
}

func providerOf(name string, i *idptest.Issuer) identity.Provider {
	return identity.Provider{
		Name: name, Issuer: i.URL, Audience: "countersign", CAPEM: i.CA, Since: 7,
		Require: []string{"repository_owner_id=4711", "repository_owner_id=4712"},
	}
}

func newProviderRig(t testing.TB, edit func(*identity.Provider), others ...identity.Provider) *providerRig {
	r := &providerRig{ci: idptest.New(t)}
	var err error
	r.Verifier, err = New(Config{
		Log: slog.New(slog.DiscardHandler), RequestTimeout: time.Hour, FetchInterval: time.Hour,
		Now: func() time.Time { return time.Now().Add(time.Duration(r.ahead.Load())) },
	})
	p := providerOf("ci", r.ci)
	if edit != nil {
		edit(&p)
	}
	if err = errors.Join(err, r.SetProviders(append(others, p))); err != nil {
		t.Fatal(err)
	}
	return r
}

// lasting is a token that stays valid when the clock moves.
func (r *providerRig) lasting() string {
	return r.ci.Token(map[string]any{"exp": time.Now().Add(100 * time.Hour).Unix()})
}

func (r *providerRig) want(t *testing.T, token string, sentinel error, words string) *Provided {
	t.Helper()
	got, err := r.VerifyProvided(t.Context(), []byte(token))
	if !errors.Is(err, sentinel) || (got == nil) == (err == nil) || !strings.Contains(fmt.Sprint(err), words) {
		t.Fatalf("got %v, %v: want %v with %q", got, err, sentinel, words)
	}
	return got
}

func TestProviderClaims(t *testing.T) {
	r := newProviderRig(t, nil)
	token := r.ci.Sign(fmt.Appendf(nil, `{"iss":%q,"aud":["x","countersign"],"exp":%d,"jti":"1","sub":"a:b",
		"repository_owner_id":4712,"long":9007199254740993,"on":true,"empty":"","null":null,"":"x",
		"groups":["dev","ops",["deep"],{"k":"v"}],
		"a":{"b":"nested","exp":"kept"},"a.b":"dotted","a:b":"c","a%%2Eb":"d"}`,
		r.ci.URL, time.Now().Add(time.Hour).Unix()))
	want := []identity.Selector{
		"idp:claim:a%252Eb:d", "idp:claim:a%2Eb:dotted", "idp:claim:a%3Ab:c", "idp:claim:a.b:nested",
		"idp:claim:a.exp:kept", "idp:claim:groups:dev", "idp:claim:groups:ops", "idp:claim:long:9007199254740993",
		"idp:claim:on:true", "idp:claim:repository_owner_id:4712", "idp:claim:sub:a:b", "idp:name:ci",
		"idp:registration:7",
	}
	if got := r.want(t, token, nil, ""); !slices.Equal(got.Selectors, want) {
		t.Errorf("got  %v\nwant %v", got.Selectors, want)
	}

	r = newProviderRig(t, func(p *identity.Provider) { p.Claims = []string{"a.b"} })
	token = r.ci.Token(map[string]any{"sub": "s", "message": "two\nlines", "a": map[string]any{"b": "1", "c": "2"}})
	want = []identity.Selector{
		"idp:claim:a.b:1", "idp:claim:repository_owner_id:4711", "idp:claim:sub:s", "idp:name:ci", "idp:registration:7",
	}
	if got := r.want(t, token, nil, ""); !slices.Equal(got.Selectors, want) {
		t.Errorf("with a list of claims: got %v", got.Selectors)
	}
}

func TestProviderRefusesForms(t *testing.T) {
	r := newProviderRig(t, nil)
	parts := strings.Split(r.ci.Token(nil), ".")
	payload, _ := base64.RawURLEncoding.DecodeString(parts[1])
	with := func(member string) string { return r.ci.Sign([]byte("{" + member + "," + string(payload[1:]))) }
	other := strings.Split(r.ci.Token(map[string]any{"repository": "acme/bank"}), ".")
	r.want(t, parts[0]+"."+other[1]+"."+parts[2], identity.ErrUnauthenticated, "not signed by key")
	r.want(t, string(sign(t, jose.HS256, "k", r.ci.JWKS(), map[string]any{"iss": r.ci.URL})),
		identity.ErrUnauthenticated, `algorithm "HS256"`)
	r.want(t, with(`"repository_owner_id":"1"`), identity.ErrInvalid, "well-formed") // the claim twice
	r.want(t, with(`"x":"\ud800"`), identity.ErrUnauthenticated, "not UTF-8")
	r.want(t, with(`"x":"`+strings.Repeat("x", 512)+`"`), identity.ErrUnauthenticated, "too long")
	r.want(t, r.ci.Token(map[string]any{"groups": strings.Split(strings.Repeat("g,", 200), ",")}),
		identity.ErrUnauthenticated, "more than 120 values")
	r.want(t, r.ci.Sign(append(payload, "{}"...)), identity.ErrInvalid, "well-formed")
	r.want(t, "a.b", identity.ErrInvalid, "well-formed")

	// A pod's token is left to Verify, even from the provider's issuer.
	pod := r.ci.Token(map[string]any{"kubernetes.io": map[string]any{}})
	if got, err := r.VerifyProvided(t.Context(), []byte(pod)); got != nil || err != nil {
		t.Errorf("a pod's token: %v, %v", got, err)
	}
	// Only a token without any other fault may be worth a retry.
	old := time.Now().Add(-time.Minute).Unix()
	r.want(t, r.ci.Token(map[string]any{"exp": old}), identity.ErrWrongTime, "expired")
	_, err := r.VerifyProvided(t.Context(), []byte(r.ci.Token(map[string]any{"exp": old, "repository_owner_id": "1"})))
	if err == nil || errors.Is(err, identity.ErrWrongTime) {
		t.Errorf("another tenant's expired token: %v", err)
	}
}

func TestProviderKeysChange(t *testing.T) {
	r := newProviderRig(t, nil)
	old := r.lasting()
	r.want(t, old, nil, "")
	for range 200 { // a flood of unknown key IDs
		r.ci.Rotate()
		r.want(t, r.lasting(), identity.ErrUnauthenticated, "is not among the keys")
	}
	if n := r.ci.Fetches.Load(); n != 1 {
		t.Errorf("%d fetches within one interval", n)
	}
	r.want(t, old, nil, "")
	r.ahead.Add(int64(time.Hour))
	token := r.lasting()
	r.want(t, token, nil, "")
	r.want(t, old, identity.ErrUnauthenticated, "is not among the keys")

	// Known keys outlast an outage, but not for ever.
	r.ci.ServeKeys(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusForbidden) })
	r.ahead.Add(int64(maxKeyAge - time.Hour))
	r.want(t, token, nil, "")
	r.ahead.Add(int64(2 * time.Hour))
	r.want(t, token, identity.ErrUnavailable, "returned HTTP 403")
	r.ci.ServeKeys(nil)
	r.ahead.Add(int64(time.Hour))
	r.want(t, token, nil, "")
}

func TestProviderThatHangs(t *testing.T) {
	slow, release := idptest.New(t), make(chan struct{})
	slow.ServeKeys(func(w http.ResponseWriter, _ *http.Request) {
		<-release
		w.Write(slow.JWKS())
	})
	r := newProviderRig(t, nil, providerOf("slow", slow))
	results := make(chan error, maxWaiting+1)
	for range cap(results) {
		token := slow.Token(nil)
		go func() {
			_, err := r.VerifyProvided(context.Background(), []byte(token))
			results <- err
		}()
	}
	if err := <-results; !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("the token beyond the limit: %v", err)
	}
	_, err := r.VerifyProvided(t.Context(), []byte(r.ci.Token(nil)))
	close(release)
	for range maxWaiting {
		err = errors.Join(err, <-results)
	}
	if err != nil || slow.Fetches.Load() != 1 {
		t.Errorf("%v after %d fetches", err, slow.Fetches.Load())
	}
}

func TestProvidersWithOneIssuer(t *testing.T) {
	r := newProviderRig(t, nil)
	if r.SetProviders([]identity.Provider{providerOf("a", r.ci), providerOf("b", r.ci)}) == nil {
		t.Error("no error")
	}
	r.want(t, r.ci.Token(nil), identity.ErrUnavailable, "same issuer")
}

// FuzzProviderClaims checks that every selector of a token is one that an entry can name.
func FuzzProviderClaims(f *testing.F) {
	r := newProviderRig(f, func(p *identity.Provider) { p.Require = nil })
	f.Add(`"a":{"b.c":[1,true,"x/y"]}`)
	f.Add(`"\u0000:":"v","k":"\u007f"`)
	f.Fuzz(func(t *testing.T, members string) {
		payload := fmt.Appendf(nil, `{"iss":%q,"aud":"countersign","sub":"s","exp":99999999999,%s}`, r.ci.URL, members)
		got, _ := r.VerifyProvided(t.Context(), []byte(r.ci.Sign(payload)))
		if got == nil {
			return
		}
		for _, s := range got.Selectors {
			if _, err := identity.ParseSelector(string(s)); err != nil && s != "idp:registration:7" {
				t.Error(err)
			}
		}
	})
}

// BenchmarkVerifyNew compares tokens that the member has not seen: a pod's, and a provider's among 1 and among 100.
func BenchmarkVerifyNew(b *testing.B) {
	run := func(b *testing.B, token func(i int) []byte, verify func([]byte) error) {
		tokens := make([][]byte, b.N)
		for i := range tokens {
			tokens[i] = token(i)
		}
		b.ResetTimer()
		for _, token := range tokens {
			if err := verify(token); err != nil {
				b.Fatal(err)
			}
		}
	}
	b.Run("pod", func(b *testing.B) {
		r, i := newProviderRig(b, nil), newIssuer(b, "k", time.Now)
		claims := i.claims()
		r.SetClusters([]identity.KubeCluster{
			{Name: "c", Issuer: claims["iss"].(string), Audience: "countersign", JWKS: jwksOf(b, i)},
		})
		run(b, func(int) []byte { return i.token(b) }, func(token []byte) error {
			_, err := r.Verify(b.Context(), token, Shown{})
			return err
		})
	})
	for _, n := range []int{1, 100} {
		b.Run(fmt.Sprint("providers=", n), func(b *testing.B) {
			var others []identity.Provider
			for i, keys := 1, jwksOf(b, newIssuer(b, "k", time.Now)); i < n; i++ {
				others = append(others, identity.Provider{Name: fmt.Sprint(i), Issuer: fmt.Sprint(i), JWKS: keys})
			}
			r := newProviderRig(b, nil, others...)
			run(b, func(int) []byte { return []byte(r.lasting()) }, func(token []byte) error {
				_, err := r.VerifyProvided(b.Context(), token)
				return err
			})
		})
	}
}
