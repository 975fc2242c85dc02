package kube

import (
	"encoding/json"
	"errors"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"countersign.io/countersign/identity"
)

// rivals has two clusters whose keys come from their API servers. East has changed its issuer to an unregistered one.
type rivals struct {
	*rig
	t          *testing.T
	clock      *clock
	east, west *fakeAPI
	signer     *issuer // of the token
	shown      *token
}

func newRivals(t *testing.T) *rivals {
	c := newClock()
	r := &rivals{t: t, clock: c, east: newFakeAPI(t), west: newFakeAPI(t), signer: newIssuer(t, "east", c.now)}
	r.rig = newRig(t, c.now, func(cfg *Config) { cfg.RequestTimeout = time.Hour })
	r.east.publish(t, newIssuerURL, r.signer)
	r.west.publish(t, newIssuerURL, newIssuer(t, "west", c.now))
	registration := func(name string, api *fakeAPI) identity.KubeCluster {
		return identity.KubeCluster{
			Name: name, Issuer: testIssuer + "/" + name, Audience: testAudience, JWKSURL: ownKeys,
			Kubeconfig: api.kubeconfig(t),
		}
	}
	r.set(t, registration("east", r.east), registration("west", r.west))
	return r
}

func (r *rivals) cluster(name string) *cluster {
	return r.clusters.Load().byIssuer[testIssuer+"/"+name][0]
}

// fetch reads a cluster's keys, and lets enough time pass for another attempt.
func (r *rivals) fetch(name string, succeeds bool) {
	if err := r.cluster(name).keys.refresh(r.t.Context()); (err == nil) != succeeds {
		r.t.Fatalf("reading the keys of %s: got the error %v, want success: %t", name, err, succeeds)
	}
	r.clock.add(r.cfg.FetchInterval)
}

func (r *rivals) failAfterAFetch(name string, api *fakeAPI) {
	r.fetch(name, true)
	api.setRefuse("jwks", http.StatusInternalServerError)
	r.fetch(name, false)
}

func (r *rivals) changeKey() { r.signer = newIssuer(r.t, "new", r.clock.now) }

func alsoForNoAudience(claims map[string]any) { claims["aud"] = []string{testAudience, ""} }

func TestUnregisteredIssuerNeedsExactlyOneSigner(t *testing.T) {
	rejected, unknown := identity.ErrUnauthenticated, identity.ErrUnavailable
	for name, c := range map[string]struct {
		change func(*rivals)
		want   error
	}{
		"east has signed":      {func(*rivals) {}, nil},
		"nobody has signed":    {(*rivals).changeKey, rejected},
		"east is faulty":       {func(r *rivals) { r.cluster("east").fault = identity.ErrInvalid }, rejected},
		"east has no audience": {func(r *rivals) { r.cluster("east").Audience = "" }, rejected},
		"west has no source":   {func(r *rivals) { r.cluster("west").keys, r.cluster("west").api = nil, nil }, nil},
		"west hides its keys":  {func(r *rivals) { r.west.setRefuse("jwks", http.StatusForbidden) }, unknown},
		"west has gone down":   {func(r *rivals) { r.failAfterAFetch("west", r.west) }, nil},
		"east has a new key": {func(r *rivals) {
			r.fetch("east", true)
			r.changeKey()
			r.east.publish(r.t, newIssuerURL, r.signer)
		}, nil},
		"west has the same key, which was never read": {func(r *rivals) {
			r.fetch("east", true)
			r.west.publish(r.t, newIssuerURL, r.signer)
		}, identity.ErrPrecondition},
		"an unknown key, and west has gone down": {func(r *rivals) {
			r.changeKey()
			r.failAfterAFetch("west", r.west)
		}, unknown},
		"an unknown key, and west could not confirm the issuer anyway": {func(r *rivals) {
			r.changeKey()
			r.failAfterAFetch("west", r.west)
			r.cluster("west").api = nil
		}, rejected},
		"an unknown key, and west hides its keys": {func(r *rivals) {
			r.changeKey()
			r.west.setRefuse("jwks", http.StatusForbidden)
		}, rejected},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRivals(t)
			c.change(r)
			claims, err := r.Verify(t.Context(), r.signer.token(t, from(newIssuerURL), alsoForNoAudience), Shown{})
			if !errors.Is(err, c.want) || (err == nil && claims.Cluster != "east") {
				t.Errorf("got %+v and the error %v, want the error %v, or else a pod of east", claims, err, c.want)
			}
		})
	}
}

func (r *rivals) parsed(edits ...func(map[string]any)) *token {
	parsed, err := r.read(r.signer.token(r.t, edits...))
	if err != nil {
		r.t.Fatalf("reading the token: got the error %v, want none", err)
	}
	return parsed
}

func TestRejectionByTheRegisteredIssuerStands(t *testing.T) {
	r, rejection := newRivals(t), identity.ErrDenied
	for issuerURL, want := range map[string]error{newIssuerURL: nil, r.cluster("east").Issuer: rejection} {
		_, err := r.clusters.Load().findBySigner(t.Context(), r.parsed(from(issuerURL)), r.clock.now(), rejection)
		if !errors.Is(err, want) {
			t.Errorf("the issuer %s: got the error %v, want %v", issuerURL, err, want)
		}
	}
}

// East could publish the public keys of west, in order to be sent the tokens of west's pods.
func TestTokenIsReviewedOnlyIfNoOtherClusterMayHaveSigned(t *testing.T) {
	type steps = []func(*rivals)
	sameKey := func(r *rivals) { r.west.publish(r.t, newIssuerURL, r.signer) }
	down := func(r *rivals) { r.west.setRefuse("jwks", http.StatusInternalServerError) }
	noKeys := func(r *rivals) { r.cluster("west").keys = nil }
	noAPI := func(r *rivals) { r.cluster("west").api = nil }
	registered := func(r *rivals) { r.cluster("west").OtherIssuers = []string{newIssuerURL} }
	audience := func(a string) func(*rivals) { return func(r *rivals) { r.cluster("west").Audience = a } }
	fixedKeys := func(r *rivals) {
		west := r.cluster("west").KubeCluster
		west.JWKSURL, west.JWKS = "", jwksOf(r.t, newIssuer(r.t, "old", r.clock.now))
		r.set(r.t, r.cluster("east").KubeCluster, west)
	}
	readLater := func(r *rivals) {
		r.clock.add(2 * leeway)
		r.fetch("west", true)
	}
	undated := func(r *rivals) { r.shown.claims.IssuedAt = nil }
	ambiguous, unknown := identity.ErrPrecondition, identity.ErrUnavailable
	for name, c := range map[string]struct {
		west steps
		want error
	}{
		"another key":                        {nil, nil},
		"the same key":                       {steps{sameKey}, ambiguous},
		"the same key, but another audience": {steps{sameKey, audience("other")}, nil},
		"the same key, but no audience":      {steps{sameKey, audience("")}, nil},
		"outdated fixed keys":                {steps{fixedKeys, sameKey}, ambiguous},
		"only fixed keys":                    {steps{fixedKeys, noAPI}, nil},
		"no source of keys":                  {steps{noKeys, noAPI}, nil},
		"down":                               {steps{down}, unknown},
		"down, but read since the token":     {steps{readLater, down}, nil},
		"down, with only TokenReview":        {steps{noKeys, down}, unknown},
		"down, with fixed keys":              {steps{fixedKeys, down}, nil},
		"down, with the token's issuer":      {steps{fixedKeys, registered, down}, unknown},
		"a token of unknown age":             {steps{readLater, down, undated}, unknown},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRivals(t)
			r.shown = r.parsed(from(newIssuerURL), alsoForNoAudience)
			for _, step := range c.west {
				step(r)
			}
			set := r.clusters.Load()
			other, err := set.signedByOther(t.Context(), r.shown, r.cluster("east"), r.clock.now(), identity.ErrDenied)
			if other != nil || !errors.Is(err, c.want) {
				t.Errorf("got another cluster: %t, and the error %v, want only the error %v", other != nil, err, c.want)
			}
		})
	}
}

func TestFormOfAProvidersToken(t *testing.T) {
	now := newClock().now
	r, key := newRig(t, now), newIssuer(t, "k", now).key
	without := func(kid, claim string) []byte {
		claims := map[string]any{"iss": newIssuerURL, "sub": "job", "exp": now().Unix()}
		delete(claims, claim)
		return sign(t, jose.ES256, kid, key, claims)
	}
	if got, _, err := r.readProvided(without("k", ""), identity.MaxTokenBytes); got == nil || err != nil {
		t.Errorf("a complete token: got the error %v, want it read", err)
	}
	// A parser of only the standard claims skips the nested object, and so accepts the duplicate.
	twice := json.RawMessage(`{"iss": "i", "sub": "job", "exp": 1, "team": {"name": "a", "name": "b"}}`)
	_, _, err := r.readProvided(sign(t, jose.ES256, "k", key, twice), identity.MaxTokenBytes)
	if !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("a claim with two values: got the error %v, want %v", err, identity.ErrInvalid)
	}
	for want, raw := range map[string][]byte{
		"no key ID":   without("", ""),
		"no issuer":   without("k", "iss"),
		"no subject":  without("k", "sub"),
		"no expiry":   without("k", "exp"),
		"too large":   []byte(strings.Repeat("a", identity.MaxTokenBytes+1)),
		string(noJWT): []byte("a.b.c"),
	} {
		_, _, err := r.readProvided(raw, identity.MaxTokenBytes)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got the error %v, want one that says %q", err, want)
		}
	}
}
