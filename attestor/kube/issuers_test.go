package kube

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	authv1 "k8s.io/api/authentication/v1"

	"countersign.io/countersign/identity"
)

const newIssuerURL = "https://new.example.org"

func from(issuer string) func(map[string]any) {
	return func(c map[string]any) { c["iss"] = issuer }
}

// publish has the API server show the keys of issuers, and name one issuer.
func (f *fakeAPI) publish(t testing.TB, issuer string, signers ...*issuer) {
	t.Helper()
	keys := jwksOf(t, signers...)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.issuer = issuer
	f.jwks = func(w http.ResponseWriter, r *http.Request) {
		if f.allowed(w, r, "jwks") {
			_, _ = w.Write(keys)
		}
	}
}

// While a cluster changes its issuer, tokens of both issuers are accepted if the registration or the API server names
// them.
func TestIssuerChanges(t *testing.T) {
	signer := newIssuer(t, "key-1", time.Now)
	api := newFakeAPI(t)
	api.publish(t, newIssuerURL, signer)
	api.setReview(agree)
	kubeconfig := api.kubeconfig(t)
	of := func(edit func(*identity.KubeCluster)) identity.KubeCluster {
		k := identity.KubeCluster{Name: "east", Issuer: testIssuer, Audience: testAudience}
		edit(&k)
		return k
	}
	for name, k := range map[string]identity.KubeCluster{
		"registered with both, by keys": of(func(k *identity.KubeCluster) {
			k.JWKS, k.OtherIssuers = jwksOf(t, signer), []string{newIssuerURL}
		}),
		"TokenReview alone": of(func(k *identity.KubeCluster) { k.Kubeconfig, k.TokenReview = kubeconfig, true }),
		"TokenReview and keys": of(func(k *identity.KubeCluster) {
			k.Kubeconfig, k.TokenReview, k.JWKSURL = kubeconfig, true, ownKeys
		}),
		"keys, and an API server that names its issuer": of(func(k *identity.KubeCluster) {
			k.Kubeconfig, k.JWKS = kubeconfig, jwksOf(t, signer)
		}),
	} {
		t.Run(name, func(t *testing.T) {
			r := newRig(t, time.Now)
			r.set(t, k)
			for _, issuer := range []string{testIssuer, newIssuerURL} {
				claims, err := r.Verify(t.Context(), signer.token(t, from(issuer)), Shown{})
				if err != nil || claims.Cluster != "east" {
					t.Errorf("a token of %s: %+v, %v", issuer, claims, err)
				}
			}
		})
	}
	// An issuer that the API server once announced stays valid after it announces another, and while it is down.
	r := newRig(t, time.Now, func(c *Config) { c.FetchInterval = 1 })
	r.set(t, of(func(k *identity.KubeCluster) { k.Kubeconfig, k.JWKS = kubeconfig, jwksOf(t, signer) }))
	for _, issuer := range []string{newIssuerURL, "https://newer.example.org"} {
		api.publish(t, issuer, signer)
		if _, err := r.Verify(t.Context(), signer.token(t, from(issuer)), Shown{}); err != nil {
			t.Errorf("after a change to %s: %v", issuer, err)
		}
	}
	api.setRefuse("discovery", http.StatusInternalServerError)
	if _, err := r.Verify(t.Context(), signer.token(t, from(newIssuerURL)), Shown{}); err != nil {
		t.Errorf("of the issuer before the present one, with an API server that is away: %v", err)
	}
	if _, err := r.Verify(t.Context(),
		signer.token(t, from("https://unheard.example.org")), Shown{}); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("an issuer that nobody can confirm now: %v", err)
	}
}

// An unregistered issuer grants nothing, and its token is not sent to an API server that may not have issued it.
func TestIssuerOfNobody(t *testing.T) {
	signer, stranger := newIssuer(t, "key-1", time.Now), newIssuer(t, "key-2", time.Now)
	east, west := newFakeAPI(t), newFakeAPI(t)
	reset := func() {
		east.publish(t, testIssuer, signer)
		west.publish(t, "https://west.example.org", stranger)
		for _, f := range []*fakeAPI{east, west} {
			f.setReview(agree)
			f.setRefuse("jwks", 0)
			f.reviews.Store(0)
		}
	}
	reset()
	review := func(name, issuer string, f *fakeAPI) identity.KubeCluster {
		return identity.KubeCluster{
			Name: name, Issuer: issuer, Audience: testAudience, Kubeconfig: f.kubeconfig(t), TokenReview: true,
		}
	}
	both := []identity.KubeCluster{review("east", testIssuer, east), review("west", "https://west.example.org", west)}
	tok := signer.token(t, from(newIssuerURL))
	for _, c := range []struct {
		name     string
		clusters []identity.KubeCluster
		before   func()
		token    []byte
		want     error
		says     string
	}{
		{"the one whose keys signed it, of two", both, func() {}, tok, nil, ""},
		{
			"nobody's key", both, func() {}, newIssuer(t, "key-3", time.Now).token(t, from(newIssuerURL)),
			identity.ErrUnauthenticated, "matches no Kubernetes cluster (2 registered)",
		},
		{"an API server that does not know the issuer", both, func() {
			east.setReview(func(tr *authv1.TokenReview) { tr.Status.Error = "invalid bearer token" })
		}, tok, identity.ErrUnauthenticated, "rejected the token"},
		{"a second cluster that publishes the same key", both, func() {
			west.publish(t, "https://west.example.org", signer)
		}, tok, identity.ErrPrecondition, `" share a signing key`},
		{"a cluster that may have signed it and does not say", both, func() {
			west.publish(t, "https://west.example.org", signer)
			east.setRefuse("jwks", http.StatusForbidden)
		}, tok, errUnreachable, `"east" could not be checked`},
		{
			"held keys without an API server", []identity.KubeCluster{offline("east", jwksOf(t, signer))}, func() {},
			tok, identity.ErrUnauthenticated, "not registered for that cluster",
		},
		{
			"held keys, and an API server with another issuer",
			[]identity.KubeCluster{{
				Name: "east", Issuer: testIssuer, Audience: testAudience, JWKS: jwksOf(t, signer),
				Kubeconfig: east.kubeconfig(t),
			}}, func() {}, tok, identity.ErrUnauthenticated, "neither registered nor reported by the API server",
		},
		{
			"another audience", both, func() {},
			signer.token(t, from(newIssuerURL), func(c map[string]any) { c["aud"] = []string{"vault"} }),
			identity.ErrUnauthenticated, "matches no Kubernetes cluster",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			reset()
			c.before()
			r := newRig(t, time.Now)
			r.set(t, c.clusters...)
			claims, err := r.Verify(t.Context(), c.token, Shown{})
			if !errors.Is(err, c.want) || err != nil && !strings.Contains(err.Error(), c.says) {
				t.Errorf("%+v, %v; want %v that says %q", claims, err, c.want, c.says)
			}
			noLeak(t, fmt.Sprint(err)+r.log.String(), c.token)
			if n := west.reviews.Load(); n != 0 {
				t.Errorf("another cluster's API server was shown the token %d times", n)
			}
		})
	}
}

// An API server that publishes another cluster's keys does not receive that cluster's tokens.
func TestIssuerWithKeysOfOthers(t *testing.T) {
	old, signer, own := newIssuer(t, "key-1", time.Now), newIssuer(t, "key-2", time.Now),
		newIssuer(t, "key-3", time.Now)
	const westIssuer = "https://west.example.org"
	for _, c := range []struct {
		name     string
		east     func(*identity.KubeCluster)
		issuer   string // of the token, which east has signed
		accepted bool
	}{
		{"new keys, which it is not registered with yet", func(k *identity.KubeCluster) {
			k.Kubeconfig, k.TokenReview, k.JWKS = "", false, jwksOf(t, old)
		}, testIssuer, false},
		{"new keys, of held ones with an API server", func(k *identity.KubeCluster) {
			k.TokenReview, k.JWKS = false, jwksOf(t, old)
		}, testIssuer, false},
		{"new keys and a new issuer", func(*identity.KubeCluster) {}, newIssuerURL, false},
		{"its own issuer", func(*identity.KubeCluster) {}, testIssuer, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			east, west := newFakeAPI(t), newFakeAPI(t)
			east.publish(t, testIssuer, old)
			west.publish(t, westIssuer, own, signer)
			for _, f := range []*fakeAPI{east, west} {
				f.setReview(agree)
			}
			r := newRig(t, time.Now)
			k := identity.KubeCluster{
				Name: "east", Issuer: testIssuer, Audience: testAudience, Kubeconfig: east.kubeconfig(t),
				TokenReview: true,
			}
			c.east(&k)
			r.set(t, k, identity.KubeCluster{
				Name: "west", Issuer: westIssuer, Audience: testAudience, Kubeconfig: west.kubeconfig(t),
				TokenReview: true,
			})
			for _, known := range []*issuer{old, own} { // both clusters' keys were read just now
				_, _ = r.Verify(t.Context(), known.token(t, from("https://unheard.example.org")), Shown{})
			}
			west.reviews.Store(0)
			east.publish(t, testIssuer, signer)
			tok := signer.token(t, from(c.issuer))
			claims, err := r.Verify(t.Context(), tok, Shown{})
			if (err == nil) != c.accepted || err == nil && claims.Cluster != "east" {
				t.Errorf("%+v, %v", claims, err)
			}
			if n := west.reviews.Load(); n != 0 {
				t.Errorf("the other cluster's API server was shown the token %d times: %v", n, err)
			}
			noLeak(t, fmt.Sprint(err)+r.log.String(), tok)
		})
	}
}

// Two clusters with one issuer, of which one has changed to it: its tokens go to its own API server.
func TestIssuerOfTwo(t *testing.T) {
	signer, stranger := newIssuer(t, "key-1", time.Now), newIssuer(t, "key-2", time.Now)
	east, west := newFakeAPI(t), newFakeAPI(t)
	east.publish(t, newIssuerURL, signer)
	west.publish(t, newIssuerURL, stranger)
	for _, f := range []*fakeAPI{east, west} {
		f.setReview(agree)
	}
	r := newRig(t, time.Now)
	review := func(name, issuer string, f *fakeAPI) identity.KubeCluster {
		return identity.KubeCluster{
			Name: name, Issuer: issuer, Audience: testAudience, Kubeconfig: f.kubeconfig(t), TokenReview: true,
		}
	}
	r.set(t, review("east", testIssuer, east), review("west", newIssuerURL, west))
	for _, c := range r.clusters.Load().all { // as Run does
		if err := c.api.own.refresh(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	for name, i := range map[string]*issuer{"east": signer, "west": stranger} {
		claims, err := r.Verify(t.Context(), i.token(t, from(newIssuerURL)), Shown{})
		if err != nil || claims.Cluster != name {
			t.Errorf("a token of %s: %+v, %v", name, claims, err)
		}
	}
	if e, w := east.reviews.Load(), west.reviews.Load(); e != 1 || w != 1 {
		t.Errorf("%d and %d reviews, want one each", e, w)
	}
}
