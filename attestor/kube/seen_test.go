package kube

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

// TestSeenTokens: only the validity of a signature is cached, and only while its key is trusted.
func TestSeenTokens(t *testing.T) {
	c := newClock()
	one, two := newIssuer(t, "key-1", c.now), newIssuer(t, "key-2", c.now)
	k := newKeyServer(t)
	k.publish(jwksOf(t, one))
	r := newRig(t, c.now)
	r.set(t, k.cluster("east"))
	token := one.token(t)
	for range 2 {
		if _, err := r.Verify(t.Context(), token, Shown{}); err != nil {
			t.Fatal(err)
		}
	}
	changed := bytes.Clone(token)
	changed[len(changed)-3] ^= 1
	if _, err := r.Verify(t.Context(), changed, Shown{}); err == nil {
		t.Error("a changed signature was taken for the one that was seen")
	}
	// Its key is withdrawn: the memory of its signature goes with it.
	k.publish(jwksOf(t, two))
	c.add(10 * time.Second)
	if _, err := r.Verify(t.Context(), two.token(t), Shown{}); err != nil {
		t.Fatal(err)
	}
	if _, err := r.Verify(t.Context(), token, Shown{}); !errors.Is(err, identity.ErrUnauthenticated) {
		t.Errorf("seen under a key that was withdrawn: %v", err)
	}
	// It comes back, and the token is good again until it expires.
	k.publish(jwksOf(t, one, two))
	c.add(10 * time.Second)
	if _, err := r.Verify(t.Context(), token, Shown{}); err != nil {
		t.Errorf("under the key that came back: %v", err)
	}
	c.add(2 * time.Hour)
	if _, err := r.Verify(t.Context(), token, Shown{}); !errors.Is(err, identity.ErrUnauthenticated) {
		t.Errorf("expired: %v", err)
	}
	// The registration is for another audience now.
	c.add(-2 * time.Hour)
	other := k.cluster("east")
	other.Audience = "somebody-else"
	r.set(t, other)
	if _, err := r.Verify(t.Context(), token, Shown{}); !errors.Is(err, identity.ErrUnauthenticated) {
		t.Errorf("for another audience: %v", err)
	}
}

// A pod that gets a new token every 48 minutes must not fill the cache over the months.
func TestSeenTokensAge(t *testing.T) {
	c := newClock()
	i := newIssuer(t, "key-1", c.now)
	r := newRig(t, c.now)
	r.set(t, offline("east", jwksOf(t, i)))
	for range 10 {
		c.add(48 * time.Minute)
		if _, err := r.Verify(t.Context(), i.token(t), Shown{}); err != nil {
			t.Fatal(err)
		}
	}
	if n := r.clusters.Load().all[0].keys.seen.Len(); n != 2 {
		t.Errorf("%d signatures are kept, want the 2 of the last hour", n)
	}
}

func BenchmarkVerifySeen(b *testing.B) {
	c := newClock()
	i := newIssuer(b, "key-1", c.now)
	r := newRig(b, c.now)
	r.set(b, offline("east", jwksOf(b, i)))
	token := i.token(b)
	for b.Loop() {
		if _, err := r.Verify(b.Context(), token, Shown{}); err != nil {
			b.Fatal(err)
		}
	}
}

// TestKnownTokens: only what an accepted token says is kept, and a token that is known is still checked.
func TestKnownTokens(t *testing.T) {
	c := newClock()
	ours, forger := newIssuer(t, "key-1", c.now), newIssuer(t, "key-1", c.now)
	r := newRig(t, c.now)
	r.set(t, offline("east", jwksOf(t, ours)))
	if _, err := r.Verify(t.Context(), forger.token(t), Shown{}); err == nil || r.known.Len() != 0 {
		t.Fatalf("a forged token: %v, and %d are known", err, r.known.Len())
	}
	token := ours.token(t)
	first, err := r.Verify(t.Context(), token, Shown{})
	if err != nil {
		t.Fatal(err)
	}
	if known, err := r.read(append(bytes.Clone(token), '\n')); err != nil || !known.known {
		t.Errorf("it was parsed again: %v", err)
	}
	want := *first
	first.Namespace = "changed-by-the-caller"
	if again, err := r.Verify(t.Context(), token, Shown{}); err != nil || *again != want {
		t.Errorf("the second time %+v, %v: want %+v", again, err, want)
	}
	r.set(t, offline("east", jwksOf(t, forger)))
	if _, err := r.Verify(t.Context(), token, Shown{}); !errors.Is(err, identity.ErrUnauthenticated) {
		t.Errorf("another key has its key's ID now: %v", err)
	}
}
