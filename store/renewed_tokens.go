package store

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"time"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// maxRenewedTokens bounds the renewed tokens of one identity. Apply uses it, so it must not change.
const maxRenewedTokens = 2000

// renewedToken moves the expiry of a Vault client's token beyond the one that is sealed into it.
type renewedToken struct {
	ID    string `json:"id"`
	Hash  []byte `json:"hash"`  // SHA-256
	Until int64  `json:"until"` // in Unix seconds
}

var renewedTokenTable = table[renewedToken]{
	tableInfo: tableInfo{kind: kindRenewedToken, bucket: "renewed_tokens", level: level6},
	key:       (*renewedToken).key,
	sample:    `{"id":"spiffe://example.org/a","hash":"AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=","until":9}`,
	check: func(r *renewedToken) error {
		if r.ID == "" || len(r.Hash) != sha256.Size || r.Until <= 0 {
			return fmt.Errorf("%w: the record of a renewed Vault API token of %.200q is malformed. "+
				"Either the data is damaged, or this is a bug in Countersign", identity.ErrInvalid, r.ID)
		}
		return nil
	},
	reindex: func(l *loader, r *renewedToken) error {
		l.expiry[string(r.expiryKey())] = ""
		return nil
	},
}

// keyPrefix is the same for all tokens of an identity, and short for any ID.
func (r *renewedToken) keyPrefix() string { return fmt.Sprintf("%.16x/", sha256.Sum256([]byte(r.ID))) }

func (r *renewedToken) key() string { return fmt.Sprintf("%s%x", r.keyPrefix(), r.Hash) }

func (r *renewedToken) expiryKey() []byte {
	return expiryKey(time.Unix(r.Until, 0), kindRenewedToken, r.key())
}

// TokenRenewedUntil returns the expiry that RenewToken has given to a token, in Unix seconds, or 0.
func (s *Store) TokenRenewedUntil(id string, t secret.Token) (until int64, err error) {
	if s.Level() < level6 {
		return 0, nil
	}
	err = s.db.View(func(tx *bbolt.Tx) error {
		r, err := renewedTokenTable.get(state{tx}, (&renewedToken{ID: id, Hash: t.Hash}).key())
		if r != nil {
			until = r.Until
		}
		return err
	})
	return until, err
}

// RenewToken makes the token of a Vault client last until t.Until, unless it already lasts longer. ErrExhausted: the
// identity has too many renewed tokens.
func (w *Writer) RenewToken(ctx context.Context, now time.Time, id string, t secret.Token) error {
	return w.do(ctx, renewToken, now, renewedToken{ID: id, Hash: t.Hash, Until: t.Until})
}

func (a *applier) renewToken(r *renewedToken) (any, error) {
	if err := renewedTokenTable.checkPut(r, a.level); err != nil {
		return nil, err
	}
	old, err := renewedTokenTable.get(a.state, r.key())
	switch {
	case err != nil:
	case old != nil:
		r.Until, err = max(r.Until, old.Until), a.expiry().Delete(old.expiryKey())
	case a.countRenewedTokens([]byte(r.keyPrefix())) >= maxRenewedTokens:
		err = fmt.Errorf("%w: %s has reached the limit of %d renewed Vault API tokens. "+
			"Log in again instead of renewing", identity.ErrExhausted, r.ID, maxRenewedTokens)
	}
	if err != nil {
		return nil, err
	}
	if err := a.expiry().Put(r.expiryKey(), nil); err != nil {
		return nil, err
	}
	return nil, renewedTokenTable.put(a, r)
}

func (a *applier) countRenewedTokens(prefix []byte) (n int) {
	c := renewedTokenTable.in(a.state).Cursor()
	for key, _ := c.Seek(prefix); bytes.HasPrefix(key, prefix); key, _ = c.Next() {
		n++
	}
	return n
}

func (a *applier) sweepRenewedToken(key string) error {
	r, err := renewedTokenTable.get(a.state, key)
	if err != nil || r == nil {
		return fmt.Errorf("cannot delete an expired Vault API token renewal, because this member's database is "+
			"damaged (expiry index: %v). See \"A member's disk has failed\" in docs/operate/cluster.md", err)
	}
	if err := a.expiry().Delete(r.expiryKey()); err != nil {
		return err
	}
	return renewedTokenTable.delete(a, key)
}
