package store

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

func TestRenewedTokens(t *testing.T) {
	const web, other = "spiffe://example.org/web", "spiffe://example.org/other"
	ctx, now := t.Context(), time.Unix(1_800_000_000, 0)
	token := func(n int, life int64) secret.Token {
		hash := sha256.Sum256(fmt.Append(nil, n))
		return secret.Token{Hash: hash[:], Until: now.Unix() + life}
	}
	s, w, _ := newStoreAt(t, level5)
	expect := func(s *Store, id string, n int, want int64) {
		t.Helper()
		checkConsistent(t, s)
		if got, err := s.TokenRenewedUntil(id, token(n, 0)); err != nil || got != want {
			t.Errorf("token %d of %s lasts until %d (%v), want %d", n, id, got, err, want)
		}
	}
	if err := w.RenewToken(ctx, now, web, token(0, 60)); !errors.Is(err, identity.ErrPrecondition) {
		t.Fatalf("a renewal at level 5: %v, want a refusal", err)
	}
	noErr(t, w.SetLevel(ctx, level6))
	for n := range maxRenewedTokens {
		noErr(t, w.RenewToken(ctx, now, web, token(n, 60)))
	}
	if err := w.RenewToken(ctx, now, web, token(-1, 60)); !errors.Is(err, identity.ErrExhausted) {
		t.Errorf("one token too many: %v, want a refusal", err)
	}
	noErr(t, w.RenewToken(ctx, now, other, token(1, 60)))
	noErr(t, w.RenewToken(ctx, now, web, token(0, 120)))
	noErr(t, w.RenewToken(ctx, now, web, token(0, 30)))
	expect(s, other, 0, 0)
	noErr(t, w.Sweep(ctx, now.Add(time.Minute)))
	expect(s, web, 1, 0)
	restored := openAt(t, stateDir(t))
	noErr(t, restored.Restore(bytes.NewReader(snapshotOf(t, s))))
	expect(restored, web, 0, now.Unix()+120)
}
