package kube

import (
	"errors"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

// TestCheckSame: a different issuer or different keys mean a different cluster. The check also fails if the API server
// does not answer.
func TestCheckSame(t *testing.T) {
	here, other, twin := newIssuer(t, "here", time.Now), newIssuer(t, "other", time.Now), newIssuer(t, "here", time.Now)
	f := newFakeAPI(t)
	served := string(jwksOf(t, here, other))
	f.jwks = func(w http.ResponseWriter, r *http.Request) {
		if !f.allowed(w, r, "keys") {
			return
		}
		if !strings.Contains(r.Header.Get("Accept"), "application/jwk-set+json") { // the only type that it serves
			w.WriteHeader(http.StatusNotAcceptable)
			return
		}
		w.Header().Set("Content-Type", "application/jwk-set+json")
		_, _ = w.Write([]byte(served))
	}
	config := f.kubeconfig(t)
	check := func(what string, k identity.KubeCluster, want error, says string) {
		t.Helper()
		err := CheckSame(t.Context(), config, k)
		if !errors.Is(err, want) || err != nil && !strings.Contains(err.Error(), says) ||
			err != nil && strings.Contains(err.Error(), f.token) {
			t.Errorf("%s: %v; want %v that says %q", what, err, want, says)
		}
	}
	by := func(issuer string, keys []byte) identity.KubeCluster {
		return identity.KubeCluster{Name: "edge", Issuer: issuer, JWKS: keys}
	}
	check("without keys", by(testIssuer, nil), nil, "")
	check("by its keys", by(testIssuer, jwksOf(t, here)), nil, "")
	check("by one of them, of several", by(testIssuer, jwksOf(t, newIssuer(t, "old", time.Now), other)), nil, "")
	check("another issuer", by("https://elsewhere", jwksOf(t, here)), identity.ErrPrecondition,
		"but this API server has issuer")
	check("other keys", by(testIssuer, jwksOf(t, newIssuer(t, "new", time.Now))),
		identity.ErrPrecondition, "do not match")
	check("another key of the same name", by(testIssuer, jwksOf(t, twin)), identity.ErrPrecondition, "do not match")
	check("a registration that is garbage", by(testIssuer, []byte("{")), identity.ErrPrecondition, "keys")
	served = "garbage"
	check("an API server that serves garbage", by(testIssuer, jwksOf(t, here)), identity.ErrUnavailable, "JSON")
	f.setRefuse("keys", http.StatusForbidden)
	check("no right to its keys", by(testIssuer, jwksOf(t, here)), identity.ErrDenied,
		"system:service-account-issuer-discovery")
	f.setRefuse("discovery", http.StatusForbidden)
	check("no right to its issuer", by(testIssuer, nil), identity.ErrDenied, "/.well-known/openid-configuration")
	f.setRefuse("discovery", http.StatusInternalServerError)
	check("a broken one", by(testIssuer, nil), identity.ErrUnavailable, "to identify the API server")
	config = filepath.Join(t.TempDir(), "none")
	check("no kubeconfig", by(testIssuer, nil), identity.ErrInvalid, "none")
}

// Agents must attest anew for other keys, and not for other credentials, nor for the same keys in another order.
func TestOtherKeys(t *testing.T) {
	one, two, three := newIssuer(t, "k1", time.Now), newIssuer(t, "k2", time.Now), newIssuer(t, "k3", time.Now)
	f, g := newFakeAPI(t), newFakeAPI(t)
	held := func(by ...*issuer) identity.KubeCluster {
		return identity.KubeCluster{Issuer: "i", JWKS: jwksOf(t, by...)}
	}
	review := func(path string) identity.KubeCluster {
		return identity.KubeCluster{Issuer: "i", TokenReview: true, Kubeconfig: path}
	}
	at := f.kubeconfig(t)
	f.token = "renewed"
	for name, row := range map[string]struct {
		before, after identity.KubeCluster
		want          bool
	}{
		"another order":         {held(one, two), held(two, one), false},
		"a rotation":            {held(one, two), held(two, three), false},
		"other keys":            {held(one), held(two), true},
		"a kubeconfig in place": {review(at), review(at), false},
		"a new token":           {review(at), review(f.kubeconfig(t)), false},
		"another API server's":  {review(at), review(g.kubeconfig(t)), true},
		"one that is not there": {review("/nowhere"), review(at), true},
		"another way to see it": {held(one), review(at), true},
		"another issuer's": {
			review(at), identity.KubeCluster{Issuer: "j", TokenReview: true, Kubeconfig: at}, true,
		},
		"a kubeconfig beside it": {
			identity.KubeCluster{Issuer: "i", JWKSURL: "https://a"},
			identity.KubeCluster{Issuer: "i", JWKSURL: "https://a", TokenReview: true, Kubeconfig: at}, false,
		},
	} {
		if got := OtherKeys(&row.before, &row.after); got != row.want {
			t.Errorf("%s: %t", name, got)
		}
	}
}

// While an API server's root is replaced, a kubeconfig has both.
func TestShareCA(t *testing.T) {
	first, _ := clientPair(t, time.Hour)
	second, _ := clientPair(t, time.Hour)
	one, two := []byte(first), []byte(second)
	both := slices.Concat([]byte("# of 2026\n"), one, two)
	for name, row := range map[string]struct {
		a, b []byte
		want bool
	}{
		"one more": {one, both, true}, "one less": {both, two, true}, "none": {nil, nil, true},
		"another": {one, two, false}, "none any more": {one, nil, false},
	} {
		if got := shareCA(row.a, row.b); got != row.want {
			t.Errorf("%s: %t", name, got)
		}
	}
}
