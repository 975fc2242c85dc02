package kube

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"k8s.io/client-go/rest"

	"countersign.io/countersign/identity"
)

// serveIssuer publishes keys by OpenID Connect Discovery. It returns its URL, and counts its requests.
func serveIssuer(t *testing.T, keys []byte, requests *atomic.Int64) string {
	return serveChangingIssuer(t, func() []byte { return keys }, requests)
}

func serveChangingIssuer(t *testing.T, keys func() []byte, requests *atomic.Int64) string {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		requests.Add(1)
		if req.Header.Get("Authorization") != "" {
			t.Error("the issuer is sent the members' token")
		}
		if req.URL.Path == discoveryPath {
			fmt.Fprintf(w, `{"issuer": "https://%s", "jwks_uri": "https://%[1]s/keys"}`, req.Host)
		} else {
			w.Write(keys())
		}
	}))
	t.Cleanup(server.Close)
	return server.URL
}

func TestOnlyTheOwnTokenLeadsToTheIssuer(t *testing.T) {
	c := newClock()
	atAPI, atIssuer, nowhere := newIssuer(t, "api", c.now), newIssuer(t, "issuer", c.now), newIssuer(t, "none", c.now)
	for _, test := range []struct {
		name        string
		own, caller *issuer // the keys that sign the member's token and the pod's
		foreign     bool    // the member's token names an issuer that is not registered
		asked       bool
		want        error
	}{
		{"the API server has the key", atAPI, atAPI, false, false, nil},
		{"only the issuer has the key", atIssuer, atIssuer, false, true, nil},
		{"the API server lacks only the caller's key", atAPI, atIssuer, false, false, identity.ErrUnauthenticated},
		{"nobody has the caller's key", atIssuer, nowhere, false, true, identity.ErrUnauthenticated},
		{"the issuer lacks the member's key too", nowhere, atIssuer, false, true, identity.ErrUnavailable},
		{"a foreign issuer cannot sign for pods", atIssuer, atIssuer, true, false, identity.ErrUnauthenticated},
		{"a foreign token leaves the keys in use", atIssuer, atAPI, true, false, nil},
	} {
		t.Run(test.name, func(t *testing.T) {
			var requests atomic.Int64
			registered := serveIssuer(t, jwksOf(t, atIssuer), &requests)
			ownIssuer := registered
			if test.foreign {
				ownIssuer = serveIssuer(t, jwksOf(t, atIssuer), &requests)
			}
			f, r := newFakeAPI(t), newRig(t, c.now)
			f.token = string(test.own.token(t, func(claims map[string]any) { claims["iss"] = ownIssuer }))
			f.addPod("web-0", testUID)
			f.setReview(agree)
			f.publishToMembers(jwksOf(t, atAPI))
			r.set(t, identity.KubeCluster{
				Name: "main", Issuer: registered, Audience: testAudience, Kubeconfig: f.kubeconfig(t),
				JWKSURL: ownKeys, CAPEM: f.caPEM(), TokenReview: true,
			})
			token := test.caller.token(t, func(claims map[string]any) { claims["iss"] = registered })
			_, _ = r.Verify(t.Context(), token, Shown{})
			if n := requests.Load(); n > 0 {
				t.Errorf("the first caller caused %d requests to an issuer, want none", n)
			}
			c.add(leeway + time.Second)
			_ = r.clusters.Load().all[0].keys.renew(t.Context())
			regular := requests.Load()
			c.add(r.cfg.FetchInterval)
			if _, err := r.Verify(t.Context(), token, Shown{}); !errors.Is(err, test.want) {
				t.Errorf("verifying the pod's token: %v, want %v", err, test.want)
			}
			if asked := requests.Load() > 0; asked != test.asked {
				t.Errorf("an issuer was asked: %t, want %t", asked, test.asked)
			}
			_ = r.clusters.Load().all[0].keys.readSince(t.Context(), c.now())
			if n := requests.Load() - regular; n > 0 {
				t.Errorf("later callers caused %d requests to an issuer, want none", n)
			}
			noLeak(t, r.log.String(), []byte(f.token))
		})
	}
}

func TestRegularFetchFindsTheIssuersNewKey(t *testing.T) {
	c := newClock()
	unused, old, next := newIssuer(t, "api", c.now), newIssuer(t, "old", c.now), newIssuer(t, "next", c.now)
	published := make(chan []byte, 1)
	url := serveChangingIssuer(t, func() []byte { return <-published }, new(atomic.Int64))
	defer close(published)
	issuedThere := func(claims map[string]any) { claims["iss"] = url }
	f, r := newFakeAPI(t), newRig(t, c.now, func(c *Config) { c.RefreshInterval = 100 * time.Millisecond })
	f.token = string(old.token(t, issuedThere))
	f.addPod("web-0", testUID)
	f.setReview(agree)
	f.publishToMembers(jwksOf(t, unused))
	r.set(t, identity.KubeCluster{
		Name: "main", Issuer: url, Audience: testAudience, Kubeconfig: f.kubeconfig(t), JWKSURL: ownKeys,
		CAPEM: f.caPEM(), TokenReview: true,
	})
	r.run(t)
	publish := func(keys ...*issuer) {
		for range 3 { // The third fits into the channel once the fetch of the first has ended.
			select {
			case published <- jwksOf(t, keys...):
			case <-time.After(deadline):
				t.Fatal("the member does not ask the issuer")
			}
		}
	}

	publish(old)
	token := next.token(t, issuedThere)
	if _, err := r.Verify(t.Context(), token, Shown{}); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("verifying a token before its key is fetched: %v, want %v", err, identity.ErrUnavailable)
	}
	publish(old, next)
	if _, err := r.Verify(t.Context(), token, Shown{}); err != nil {
		t.Errorf("verifying a token after its key was fetched: %v", err)
	}
}

// clusterWithIssuer registers a cluster whose keys only its issuer publishes. The members' token is signed by own.
func clusterWithIssuer(t *testing.T, now func() time.Time, own *issuer, keys func() []byte) *cluster {
	url := serveChangingIssuer(t, keys, new(atomic.Int64))
	f, r := newFakeAPI(t), newRig(t, now)
	f.token = string(own.token(t, func(claims map[string]any) { claims["iss"] = url }))
	f.publishToMembers(jwksOf(t, newIssuer(t, "api", now)))
	r.set(t, identity.KubeCluster{
		Name: "main", Issuer: url, Audience: testAudience, Kubeconfig: f.kubeconfig(t), JWKSURL: ownKeys,
		CAPEM: f.caPEM(), TokenReview: true,
	})
	return r.clusters.Load().all[0]
}

func TestOwnTokenWithANewKeyLeadsToTheIssuer(t *testing.T) {
	now := newClock().now
	old, next := newIssuer(t, "old", now), newIssuer(t, "next", now)
	var published atomic.Value
	published.Store(jwksOf(t, old))
	c := clusterWithIssuer(t, now, old, func() []byte { return published.Load().([]byte) })
	if err := c.keys.renew(t.Context()); err != nil {
		t.Fatal(err)
	}
	token := next.token(t, func(claims map[string]any) { claims["iss"] = c.Issuer })
	if err := c.verifyOwnToken(t.Context(), token); err == nil {
		t.Error("a token was accepted although nobody publishes its key")
	}
	published.Store(jwksOf(t, old, next))
	if err := c.verifyOwnToken(t.Context(), token); err != nil {
		t.Errorf("verifying the token after its key was published: %v", err)
	}
}

// waitingContext calls onWait when somebody begins to wait for it.
type waitingContext struct {
	context.Context
	onWait func()
}

func (c waitingContext) Done() <-chan struct{} {
	c.onWait()
	return c.Context.Done()
}

func TestCallersFetchDoesNotReplaceTheMembers(t *testing.T) {
	now := newClock().now
	own := newIssuer(t, "own", now)
	keys := clusterWithIssuer(t, now, own, func() []byte { return jwksOf(t, own) }).keys
	joined, join := context.WithCancel(t.Context())
	defer join()
	keys.fetched.flight.DoChan("", func() (any, error) {
		<-joined.Done()
		return nil, keys.fetchKeys(t.Context(), forCaller)
	})
	if err := keys.renew(waitingContext{t.Context(), join}); err != nil {
		t.Errorf("renewing the keys during a caller's fetch: %v", err)
	}
}

func TestTokenReader(t *testing.T) {
	cfg := &rest.Config{BearerToken: "first", BearerTokenFile: filepath.Join(t.TempDir(), "token")}
	read := tokenReader(cfg)
	if err := os.WriteFile(cfg.BearerTokenFile, []byte("renewed"), 0o600); err != nil {
		t.Fatal(err)
	}
	if got := string(read()); got != "renewed" {
		t.Errorf("the token is %q, want the renewed one", got)
	}
	cfg.CertFile = "client.pem"
	if got := tokenReader(cfg)(); got != nil {
		t.Errorf("the token beside a client certificate is %q, want none", got)
	}
}
