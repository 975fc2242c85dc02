package kubejoin

import (
	"bytes"
	"maps"
	"testing"
	"time"
)

func TestTokenFollowsTheSigningKey(t *testing.T) {
	w := newWorld(t)
	w.set(func() { w.signer = "one" })
	if err := w.Admit(t.Context(), &w.k, "ns/sa", []byte(firstToken)); err != nil {
		t.Fatal(err)
	}

	for _, step := range []struct {
		name, kids, signer string
		requests, records  int
		replaced           bool
	}{
		{"one key", "one", "one", 1, 0, false},
		{"a second key is published", "one two", "one", 1, 1, false},
		{"it does not sign yet", "one two", "one", 1, 0, false},
		{"it signs", "one two", "two", 2, 1, true},
		{"it still signs", "one two", "two", 1, 0, false},
		{"the old key is dropped", "two", "two", 1, 1, false},
		{"a third key signs at once", "two three", "three", 2, 1, true},
	} {
		var requests int
		before := w.k.Credential.SealedToken
		w.set(func() { w.kid, w.signer, w.records, requests = step.kids, step.signer, 0, len(w.tokens) })
		w.pass(interval)
		if err := w.refresh(t.Context(), &w.KubeClusters()[0]); err != nil {
			t.Fatalf("%s: the refresh failed: %v", step.name, err)
		}

		w.set(func() { requests = len(w.tokens) - requests })
		replaced := !bytes.Equal(before, w.k.Credential.SealedToken)
		if requests != step.requests || w.records != step.records || replaced != step.replaced {
			t.Errorf("got %d requests, %d records, replaced: %t; want %+v", requests, w.records, replaced, step)
		}
	}
}

func TestTokenFollowsTheIssuerAndAudience(t *testing.T) {
	w := newWorld(t)
	w.set(func() { w.signer, w.claims = "one", `"iss": "https://old", "aud": ["a"]` })
	if err := w.Admit(t.Context(), &w.k, "ns/sa", []byte(firstToken)); err != nil {
		t.Fatal(err)
	}
	issuer := w.k.Issuer

	for _, step := range []struct {
		name, claims, kids string
		replaced           bool
	}{
		{"nothing changes", `"iss": "https://old", "aud": ["a"]`, "one", false},
		{"a new issuer", `"iss": "https://new", "aud": ["a"]`, "one", true},
		{"the issuer stays", `"iss": "https://new", "aud": ["a"]`, "one", false},
		{"a further audience", `"iss": "https://new", "aud": ["a", "b"]`, "one", true},
		{"the audiences in another order", `"iss": "https://new", "aud": ["b", "a"]`, "one", false},
		{"another audience", `"iss": "https://new", "aud": "c"`, "one", true},
		{"a new issuer while the keys are unusable", `"iss": "https://third", "aud": "c"`, "", true},
	} {
		var known map[string]time.Time
		before := w.k.Credential.SealedToken
		w.set(func() { w.claims, w.kid, w.records, known = step.claims, step.kids, 0, maps.Clone(w.tokens) })
		now := w.pass(interval)
		if err := w.refresh(t.Context(), &w.KubeClusters()[0]); (err != nil) != (step.kids == "") {
			t.Fatalf("%s: the refresh returned %v, want an error only without keys", step.name, err)
		}

		stored := w.k.Credential.SealedToken
		if replaced := !bytes.Equal(before, stored); replaced != step.replaced || (w.records > 0) != step.replaced {
			t.Errorf("%s: replaced: %t, with %d records; want replaced: %t", step.name, replaced, w.records,
				step.replaced)
		}
		if got := w.k.Issuers(); len(got) != 1 || got[0] != issuer {
			t.Errorf("%s: the registered issuers are %q, want only %s", step.name, got, issuer)
		}

		w.set(func() {
			for token, expires := range w.tokens {
				want := shortestLife
				if bytes.HasSuffix(stored, []byte(token)) {
					want = w.life
				}
				if known[token].IsZero() && expires.Sub(now) != want {
					t.Errorf("%s: a new token lasts %v, want %v", step.name, expires.Sub(now), want)
				}
			}
		})
	}
}
