package joined

import (
	"bytes"
	"testing"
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
		{"one key", "one", "one", 0, 0, false},
		{"a second key is published", "one two", "one", 1, 1, false},
		{"it does not sign yet", "one two", "one", 1, 0, false},
		{"it signs", "one two", "two", 1, 1, true},
		{"it still signs", "one two", "two", 1, 0, false},
		{"the old key is dropped", "two", "two", 0, 1, false},
		{"a third key signs at once", "two three", "three", 1, 1, true},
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
