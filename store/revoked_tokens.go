package store

import (
	"context"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

var revokedTokensTable = table[secret.RevokedTokens]{
	tableInfo: tableInfo{kind: kindRevokedTokens, bucket: "revoked_tokens", level: level4},
	key:       func(r *secret.RevokedTokens) string { return r.ID },
	sample: `{"id":"spiffe://example.org/a","before":1,"until":9,` +
		`"tokens":[{"hash":"AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=","login":2,"until":9}]}`,
	check:  (*secret.RevokedTokens).Check,
	notify: func(c *identity.Change, id string) { c.RevokedTokens = id },
	reindex: func(l *loader, r *secret.RevokedTokens) error {
		l.expiry[string(revokedExpiryKey(r))] = ""
		return l.setCounter(metaRevoking, l.counter(metaRevoking)+1)
	},
}

func revokedExpiryKey(r *secret.RevokedTokens) []byte {
	return expiryKey(time.Unix(r.Until, 0), kindRevokedTokens, r.ID)
}

// TokenRevoked reports whether the token of a Vault client with this SPIFFE ID was revoked.
func (s *Store) TokenRevoked(id string, t secret.Token) bool {
	r, ok := revokedTokensTable.read(s, id)
	return ok && r.Has(t)
}

type revokeTokenData struct {
	ID    string       `json:"id"`
	Token secret.Token `json:"token"`
}

// RevokeToken revokes the token of a Vault client. ErrExhausted: this identity has too many revoked tokens, or too
// many others have some.
func (w *Writer) RevokeToken(ctx context.Context, now time.Time, id string, t secret.Token) error {
	return w.do(ctx, revokeToken, now, revokeTokenData{id, t})
}

func (a *applier) revokeToken(d *revokeTokenData) (any, error) {
	alone := secret.RevokedTokens{ID: d.ID, Tokens: []secret.Token{d.Token}, Until: d.Token.Until}
	if err := revokedTokensTable.checkPut(&alone, a.level); err != nil {
		return nil, err
	}
	r, err := revokedTokensTable.get(a.state, d.ID)
	switch {
	case err != nil:
	case r != nil && a.level >= level5 && wouldOverflow(r, d.Token, a.now):
		err = fmt.Errorf("%w: %s has reached the limit of %d revoked Vault API tokens. "+
			"Try again when some have expired", identity.ErrExhausted, d.ID, secret.MaxRevokedTokens)
	case r != nil:
		err = a.expiry().Delete(revokedExpiryKey(r))
	case a.counter(metaRevoking) >= secret.MaxRevokingIdentities:
		err = fmt.Errorf("%w: the token was not revoked, because the list of revoked Vault API tokens is full (%d "+
			"identities). Try again later, or deny %s with a secret policy",
			identity.ErrExhausted, a.counter(metaRevoking), d.ID)
	default:
		r, err = &secret.RevokedTokens{ID: d.ID}, a.setCounter(metaRevoking, a.counter(metaRevoking)+1)
	}
	if err != nil {
		return nil, err
	}
	r.Add(d.Token, a.now.Unix())
	if err := a.expiry().Put(revokedExpiryKey(r), nil); err != nil {
		return nil, err
	}
	return nil, revokedTokensTable.save(a, r)
}

// wouldOverflow reports whether adding t would also revoke the identity's older tokens, which may be in use.
func wouldOverflow(r *secret.RevokedTokens, t secret.Token, now time.Time) bool {
	expired := func(o secret.Token) bool { return o.Until <= now.Unix() }
	return len(r.Tokens) == secret.MaxRevokedTokens && !r.Has(t) && !slices.ContainsFunc(r.Tokens, expired)
}

// sweepRevokedTokens removes an identity's record once all its revoked tokens have expired.
func (a *applier) sweepRevokedTokens(id string) error {
	r, err := revokedTokensTable.get(a.state, id)
	if err != nil || r == nil {
		return fmt.Errorf("cannot delete expired Vault API token revocations, because this member's database is "+
			"damaged (expiry index: %v). See \"A member's disk has failed\" in docs/operate/cluster.md", err)
	}
	if err := a.expiry().Delete(revokedExpiryKey(r)); err != nil {
		return err
	}
	if err := a.setCounter(metaRevoking, a.counter(metaRevoking)-1); err != nil {
		return err
	}
	return revokedTokensTable.remove(a, id)
}
