package store

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"testing"
	"time"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

func TestRevokedTokens(t *testing.T) {
	const web, other = "spiffe://example.org/web", "spiffe://example.org/other"
	ctx, now := t.Context(), time.Unix(1_800_000_000, 0)
	token := func(login int) secret.Token {
		hash := sha256.Sum256(fmt.Append(nil, login))
		return secret.Token{Hash: hash[:], Login: int64(login), Until: now.Unix() + 60}
	}
	s, w, _ := newStoreAt(t, 1)
	noErr(t, w.SetLevel(ctx, level3))
	if err := w.RevokeToken(ctx, now, web, token(2)); !errors.Is(err, identity.ErrPrecondition) {
		t.Fatalf("at level 3: %v", err)
	}
	noErr(t, w.SetLevel(ctx, level4))
	if err := w.RevokeToken(ctx, now, web, secret.Token{Until: 1}); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("without a hash: %v", err)
	}

	// Every second token is revoked, twice as many as the list holds.
	const last = 4 * secret.MaxRevokedTokens
	for login := 2; login <= last; login += 2 {
		noErr(t, w.RevokeToken(ctx, now, web, token(login)))
		if login == last/2 && s.TokenRevoked(web, token(1)) {
			t.Error("another token is refused although the list has room")
		}
	}
	restored := openAt(t, stateDir(t))
	noErr(t, restored.Restore(bytes.NewReader(snapshotOf(t, s))))
	for _, s := range []*Store{s, restored} {
		checkConsistent(t, s)
		for login := range last + 2 {
			if want := login%2 == 0 || login < last/2; s.TokenRevoked(web, token(login)) != want {
				t.Fatalf("login %d: want revoked to be %v", login, want)
			}
		}
		r, _ := revokedTokensTable.read(s, web)
		if len(r.Tokens) != secret.MaxRevokedTokens || s.TokenRevoked(other, token(2)) {
			t.Errorf("%d tokens are listed, or another identity is affected", len(r.Tokens))
		}
	}

	setCount := func(n uint64) {
		noErr(t, s.db.Update(func(tx *bbolt.Tx) error { return state{tx}.setCounter(metaRevoking, n) }))
	}
	setCount(secret.MaxRevokingIdentities)
	if err := w.RevokeToken(ctx, now, other, token(2)); !errors.Is(err, identity.ErrExhausted) {
		t.Errorf("beyond the limit of identities: %v", err)
	}
	longer := token(last + 2)
	longer.Until += 60
	noErr(t, w.RevokeToken(ctx, now, web, longer))

	if noErr(t, w.Sweep(ctx, now.Add(time.Minute))); !s.TokenRevoked(web, longer) {
		t.Error("a revocation was swept before its token expired")
	}
	if noErr(t, w.Sweep(ctx, now.Add(2*time.Minute))); len(revokedTokensTable.readAll(s)) > 0 {
		t.Error("the record outlasts its tokens")
	}
	noErr(t, w.RevokeToken(ctx, now, other, token(2))) // there is room again
	checkConsistent(t, s)
}

func TestOneRevokedTokenTooManyEndsNoOther(t *testing.T) {
	const web = "spiffe://example.org/web"
	ctx, now := t.Context(), time.Unix(1_800_000_000, 0)
	token := func(login int) secret.Token {
		hash := sha256.Sum256(fmt.Append(nil, login))
		return secret.Token{Hash: hash[:], Login: int64(login), Until: now.Unix() + int64(login)}
	}
	s, w, _ := newStore(t)
	for i := range secret.MaxRevokedTokens {
		noErr(t, w.RevokeToken(ctx, now, web, token(100+i)))
	}
	inUse, oneMore := token(99), token(1000)
	if err := w.RevokeToken(ctx, now, web, oneMore); !errors.Is(err, identity.ErrExhausted) {
		t.Errorf("one more than the limit: %v", err)
	}
	noErr(t, w.RevokeToken(ctx, now, web, token(100)))                       // it is on the list
	noErr(t, w.RevokeToken(ctx, now.Add(100*time.Second), web, token(1001))) // the first has expired
	if s.TokenRevoked(web, inUse) || s.TokenRevoked(web, oneMore) || !s.TokenRevoked(web, token(1001)) {
		t.Error("the tokens that are refused are not those that were revoked")
	}
	checkConsistent(t, s)
}
