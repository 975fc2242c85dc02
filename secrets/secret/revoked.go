package secret

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"

	"countersign.io/countersign/identity"
)

// The limits of the revoked tokens of Vault's clients.
const (
	// MaxRevokedTokens is how many tokens of one identity are listed one by one.
	MaxRevokedTokens = 256
	// MaxRevokingIdentities is how many identities can have revoked tokens that have not expired.
	MaxRevokingIdentities = 10_000
)

// Token describes the token of a login on the port for Vault's clients. It does not reveal the token.
type Token struct {
	Hash  []byte `json:"hash"`            // SHA-256
	Login int64  `json:"login,omitempty"` // in Unix milliseconds; 0 if an older release made the token
	Until int64  `json:"until"`           // in Unix seconds
}

// RevokedTokens holds the revoked tokens of one identity in bounded space. When the list is full, the oldest login
// leaves it, and every token of that identity up to that login counts as revoked. A revocation is thus never
// forgotten, and an identity that revokes many tokens affects only its own.
type RevokedTokens struct {
	ID     string  `json:"id"`
	Tokens []Token `json:"tokens,omitempty"` // the oldest login first
	// Before revokes every token with an earlier Login.
	Before int64 `json:"before,omitempty"`
	// Until is when the last of the revoked tokens expires, in Unix seconds. The record is then removed.
	Until int64 `json:"until"`
}

// Has reports whether a token of this identity is revoked.
func (r *RevokedTokens) Has(t Token) bool {
	return t.Login < r.Before ||
		slices.ContainsFunc(r.Tokens, func(o Token) bool { return string(o.Hash) == string(t.Hash) })
}

// Add revokes a token, and drops those that have expired at now, in Unix seconds. The store applies it, so it must
// not change after its release.
func (r *RevokedTokens) Add(t Token, now int64) {
	r.Until = max(r.Until, t.Until)
	if r.Has(t) {
		return
	}
	r.Tokens = append(slices.DeleteFunc(r.Tokens, func(o Token) bool { return o.Until <= now }), t)
	slices.SortStableFunc(r.Tokens, func(a, b Token) int { return cmp.Compare(a.Login, b.Login) })
	if len(r.Tokens) > MaxRevokedTokens {
		r.Before, r.Tokens = max(r.Before, r.Tokens[0].Login+1), r.Tokens[1:]
	}
}

// Check validates a record. Its errors wrap identity.ErrInvalid.
func (r *RevokedTokens) Check() error {
	const maxTime = 1 << 52 // far beyond any date, and far from an overflow
	bad := func(t Token) bool { return len(t.Hash) != sha256.Size || t.Login < 0 || t.Login > maxTime }
	if r.ID == "" || r.Until <= 0 || r.Until > maxTime || len(r.Tokens) > MaxRevokedTokens ||
		slices.ContainsFunc(r.Tokens, bad) {
		return fmt.Errorf("%w: the list of revoked Vault API tokens for %.200q is malformed. "+
			"Either the data is damaged, or this is a bug in Countersign", identity.ErrInvalid, r.ID)
	}
	return nil
}
