package kube

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"countersign.io/countersign/identity"
)

// newJoinedRig takes a sealed token for its plaintext.
func newJoinedRig(t *testing.T, c *clock) *rig {
	return newRig(t, c.now, func(cfg *Config) {
		cfg.OpenToken = func(k *identity.KubeCluster) ([]byte, error) { return k.Credential.SealedToken, nil }
	})
}

func (f *fakeAPI) joined(token string, stored []byte) identity.KubeCluster {
	return identity.KubeCluster{
		Name: "edge", Issuer: testIssuer, Audience: testAudience, Kubeconfig: identity.KubeconfigJoined,
		APIServer: f.URL, CAPEM: f.caPEM(),
		Credential: identity.KubeCredential{SealedToken: []byte(token), JWKS: stored},
	}
}

func (f *fakeAPI) publishToMembers(jwks []byte) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.jwks = func(w http.ResponseWriter, r *http.Request) {
		if f.allowed(w, r, "keys") {
			w.Write(jwks)
		}
	}
}

func TestJoinedKeysFollowAndOutlastTheToken(t *testing.T) {
	c, f := newClock(), newFakeAPI(t)
	old, next, r := newIssuer(t, "old", c.now), newIssuer(t, "next", c.now), newJoinedRig(t, c)
	f.addPod("web-1", testUID)
	f.setReview(agree)
	f.publishToMembers(jwksOf(t, next))
	verify := func(i *issuer) error {
		c.add(r.cfg.FetchInterval)
		_, err := r.Verify(t.Context(), i.token(t), Shown{})
		return err
	}
	r.set(t, f.joined("a-token-that-has-lapsed", jwksOf(t, old)))
	if err := verify(old); err != nil {
		t.Errorf("a stored key, while the API server refuses the members: %v", err)
	}
	err := verify(next)
	if !errors.Is(err, identity.ErrUnavailable) || !strings.Contains(err.Error(), "`countersign kube join edge`") {
		t.Fatalf("a new key, while the API server refuses the members: %v", err)
	}
	noLeak(t, err.Error()+r.log.String(), []byte("a-token-that-has-lapsed"))

	api := r.joinedAPI("edge")
	r.set(t, f.joined(f.token, jwksOf(t, old)))
	if err := verify(next); err != nil || r.joinedAPI("edge") != api {
		t.Errorf("a new key, with a new token at the same API server: %v", err)
	}
	f.setRefuse("keys", http.StatusServiceUnavailable)
	if verify(old) == nil {
		t.Error("a withdrawn key is accepted")
	}
	r.set(t, f.joined(f.token, jwksOf(t, old)))
	if verify(old) == nil || verify(next) != nil {
		t.Error("the stored keys have replaced newer ones")
	}
}

func TestJoinedKeysThatOnlyTheIssuerPublishes(t *testing.T) {
	c, f := newClock(), newFakeAPI(t)
	unused, signing, r := newIssuer(t, "unused", c.now), newIssuer(t, "signing", c.now), newJoinedRig(t, c)
	f.mu.Lock()
	f.token = string(signing.token(t))
	f.mu.Unlock()
	f.publishToMembers(jwksOf(t, unused))
	k := f.joined(f.token, nil)
	k.Issuer = serveIssuer(t, jwksOf(t, signing), new(atomic.Int64))
	r.set(t, k)
	own := r.joinedAPI("edge").own
	if err := own.refresh(t.Context()); err != nil || len(own.find("signing")) == 0 || len(own.find("unused")) > 0 {
		t.Errorf("the keys are %v: %v", own.current(), err)
	}
}

func TestJoinedWatchesMoveWithTheAPIServer(t *testing.T) {
	r, first, second := newJoinedRig(t, newClock()), newFakeAPI(t), newFakeAPI(t)
	ctx, cancel := context.WithCancel(t.Context())
	events, done := make(chan string, 10), make(chan struct{})
	go func() {
		defer close(done)
		r.whileJoined(ctx, "edge", func(ctx context.Context, a *apiServer) {
			events <- a.joined.client.host.String()
			<-ctx.Done()
			events <- "end"
		})
	}()
	expect := func(want string) {
		t.Helper()
		if got := await(t, events, want); got != want {
			t.Fatalf("got %s, want %s", got, want)
		}
	}
	r.set(t, first.joined("one", nil))
	expect(first.URL)
	atFirst := r.joinedAPI("edge")
	r.set(t, second.joined("two", nil))
	expect("end")
	expect(second.URL)
	if token, _ := atFirst.openToken(); string(token) != "one" {
		t.Errorf("the first API server would get the token %q", token)
	}
	cancel()
	await(t, done, "the end")
}

func TestJoinedKeysOfAnotherCluster(t *testing.T) {
	c, f := newClock(), newFakeAPI(t)
	own, other, r := jwksOf(t, newIssuer(t, "a", c.now)), jwksOf(t, newIssuer(t, "a", c.now)), newJoinedRig(t, c)
	r.set(t, offline("hub", other), f.joined("t", own))
	same, copied := f.joined("t", own), f.joined("t", other)
	if a, b := r.SameKeys(&same), r.SameKeys(&copied); a != "" || b != "hub" {
		t.Errorf("its own keys are those of %q, and the hub's those of %q", a, b)
	}
	moved, replaced := same, copied
	moved.APIServer, replaced.APIServer = "https://moved.test", "https://moved.test"
	if OtherKeys(&same, &copied) || OtherKeys(&same, &moved) || !OtherKeys(&same, &replaced) {
		t.Error("only another API server with other keys must end the agents")
	}
}

func TestFixedKeysThatNoLongerFit(t *testing.T) {
	c, f := newClock(), newFakeAPI(t)
	old, next := newIssuer(t, "old", c.now), newIssuer(t, "next", c.now)
	r, edge := newRig(t, c.now), offline("edge", jwksOf(t, old))
	reported := func(want bool, when string) {
		t.Helper()
		err := r.Status()[0].JWKSFault
		if (err != nil) != want || want && !strings.Contains(err.Error(), "countersign kube join edge --replace") {
			t.Errorf("%s: %v", when, err)
		}
	}
	r.set(t, edge, offline("other", jwksOf(t, newIssuer(t, "other", c.now))))
	r.Verify(t.Context(), next.token(t), Shown{})
	r.Verify(t.Context(), next.token(t), byAgentOf("other"))
	reported(false, "after tokens from strangers")
	r.Verify(t.Context(), old.token(t), byAgentOf("edge"))
	r.Verify(t.Context(), next.token(t), byAgentOf("edge"))
	reported(true, "while its agents show old and new tokens")
	r.set(t, offline("edge", jwksOf(t, old, next)))
	reported(false, "with the new key")

	c.add(2 * refusalTTL)
	edge.Kubeconfig = f.kubeconfig(t)
	r.set(t, edge)
	for _, published := range [][]*issuer{{old}, {old, next}} {
		f.publishToMembers(jwksOf(t, published...))
		c.add(r.cfg.FetchInterval)
		if err := r.clusters.Load().all[0].api.own.refresh(t.Context()); err != nil {
			t.Fatal(err)
		}
		reported(len(published) > 1, "by what its API server publishes")
	}
}
