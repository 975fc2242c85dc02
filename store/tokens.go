package store

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
)

type useJoinTokenData struct {
	Hash    []byte `json:"hash"`
	Purpose string `json:"purpose"`
}

// tokenMemory is how long a join token is kept after it expires, so that errors can distinguish a reused token from an
// unknown one.
const tokenMemory = 24 * time.Hour

// JoinToken returns the token whose secret has that SHA-256, including used and expired tokens until they are swept. It
// spends nothing: see AdmitAgent and UseJoinToken.
func (s *Store) JoinToken(hash []byte) (identity.JoinToken, bool) {
	var out identity.JoinToken
	found := false
	err := s.db.View(func(tx *bbolt.Tx) error {
		j, err := tokenTable.get(state{tx}, string(hash))
		if j != nil {
			out, found = *j, true
		}
		return err
	})
	return out, found && err == nil
}

// JoinTokens pages through the tokens in the order of their IDs, as Entries does.
func (s *Store) JoinTokens(after string, limit int) (page []identity.JoinToken, next string, err error) {
	limit = pageSize(limit)
	err = s.db.View(func(tx *bbolt.Tx) error {
		c := tx.Bucket([]byte(bucketTokenIDs)).Cursor()
		id, hash := c.Seek([]byte(after))
		if string(id) == after && after != "" {
			id, hash = c.Next()
		}
		for ; id != nil && len(page) < limit; id, hash = c.Next() {
			j, err := tokenTable.get(state{tx}, string(hash))
			if err != nil || j == nil {
				return fmt.Errorf("this member's index of join tokens is damaged at %s (%v). See \"A member's disk "+
					"has failed\" in docs/operate/cluster.md", id, err)
			}
			page = append(page, *j)
		}
		if id != nil {
			next = page[len(page)-1].ID
		}
		return nil
	})
	return page, next, err
}

// isOpen reports whether a token is neither used nor revoked.
func isOpen(j *identity.JoinToken) bool { return j.UsedAt.IsZero() && j.RevokedAt.IsZero() }

// featureOfToken names what needs levelOfToken.
func featureOfToken(j *identity.JoinToken) string {
	if j.Replaces != "" {
		return "a join token that replaces an agent"
	}
	return "a join token with a name or labels"
}

func levelOfToken(j *identity.JoinToken) uint32 {
	if j.Replaces != "" {
		return level11
	}
	if j.Name != "" || len(j.Labels) > 0 || !j.RevokedAt.IsZero() {
		return level4
	}
	return 1
}

func checkNewToken(t *identity.JoinToken) error {
	errs := []error{checkName("join token ID", t.ID)}
	if len(t.Hash) != sha256.Size {
		errs = append(errs, fmt.Errorf("%w: the hash of join token %s has %d bytes, expected %d. This is a bug in "+
			"Countersign",
			identity.ErrInvalid, t.ID, len(t.Hash), sha256.Size))
	}
	if t.Purpose != identity.JoinAgent && t.Purpose != identity.JoinServer {
		errs = append(errs, fmt.Errorf("%w: join token purpose %q must be %s or %s",
			identity.ErrInvalid, t.Purpose, identity.JoinAgent, identity.JoinServer))
	}
	if t.ExpiresAt.IsZero() {
		errs = append(errs, fmt.Errorf("%w: join token %s must have an expiry time", identity.ErrInvalid, t.ID))
	}
	return errors.Join(errs...)
}

// CreateJoinToken remembers a join secret by its hash.
func (w *Writer) CreateJoinToken(ctx context.Context, t identity.JoinToken) error {
	if err := checkNewToken(&t); err != nil {
		return err
	}
	if err := w.needLevel(levelOfToken(&t), featureOfToken(&t)); err != nil {
		return err
	}
	return w.do(ctx, createJoinToken, time.Time{}, t)
}

// RevokeJoinToken makes the token with the ID admit nobody. It is idempotent. It returns ErrNotFound, or
// ErrPrecondition if the token was used.
func (w *Writer) RevokeJoinToken(ctx context.Context, now time.Time, id string) (identity.JoinToken, error) {
	return propose[identity.JoinToken](ctx, w, revokeJoinToken, now, keyData{id})
}

// UseJoinToken admits the bearer of the secret with that SHA-256, once. ErrUnauthenticated: there is no such token or
// it has expired; ErrPrecondition: it was used; ErrDenied: it is for another purpose (and is not used up).
func (w *Writer) UseJoinToken(ctx context.Context, now time.Time, hash []byte,
	purpose string) (identity.JoinToken, error) {
	return propose[identity.JoinToken](ctx, w, useJoinToken, now, useJoinTokenData{Hash: hash, Purpose: purpose})
}

func (a *applier) putToken(j *identity.JoinToken) error {
	if err := tokenTable.put(a, j); err != nil {
		return err
	}
	return errors.Join(
		a.tx.Bucket([]byte(bucketTokenIDs)).Put([]byte(j.ID), j.Hash),
		a.expiry().Put(tokenExpiryKey(j), nil))
}

func (a *applier) deleteToken(j *identity.JoinToken) error {
	return errors.Join(
		tokenTable.delete(a, string(j.Hash)),
		a.tx.Bucket([]byte(bucketTokenIDs)).Delete([]byte(j.ID)),
		a.expiry().Delete(tokenExpiryKey(j)))
}

func tokenExpiryKey(j *identity.JoinToken) []byte {
	return expiryKey(j.ExpiresAt.Add(tokenMemory), kindJoinToken, string(j.Hash))
}

func checkToken(j *identity.JoinToken) error {
	if len(j.Hash) != sha256.Size {
		return fmt.Errorf("%w: the cluster's record of join token %s is malformed (its hash has %d bytes, expected "+
			"%d). Either the data is damaged, or this is a bug in Countersign",
			identity.ErrInvalid, j.ID, len(j.Hash), sha256.Size)
	}
	return checkKey("join token ID", j.ID)
}

func (a *applier) createJoinToken(j *identity.JoinToken) (any, error) {
	j.ExpiresAt, j.UsedAt = j.ExpiresAt.UTC(), time.Time{}
	if err := checkToken(j); err != nil {
		return nil, err
	}
	if err := needLevel(a.level, levelOfToken(j), featureOfToken(j)); err != nil {
		return nil, err
	}
	if tokenTable.has(a.state, string(j.Hash)) || a.tx.Bucket([]byte(bucketTokenIDs)).Get([]byte(j.ID)) != nil {
		return nil, fmt.Errorf("%w: join token %s: make another one", identity.ErrExists, j.ID)
	}
	return nil, a.putToken(j)
}

func (a *applier) revokeJoinToken(d *keyData) (any, error) {
	hash := a.tx.Bucket([]byte(bucketTokenIDs)).Get([]byte(d.Key))
	j, err := tokenTable.get(a.state, string(hash))
	switch {
	case err != nil:
		return nil, err
	case j == nil:
		return nil, fmt.Errorf("%w: join token %.100q. To list the join tokens, run: `countersign token list`",
			identity.ErrNotFound, d.Key)
	case !j.UsedAt.IsZero():
		return nil, fmt.Errorf("%w: join token %s was already used at %s",
			identity.ErrPrecondition, j.ID, j.UsedAt.Format(time.RFC3339))
	case !j.RevokedAt.IsZero():
		return j, nil
	}
	j.RevokedAt = a.now
	return j, tokenTable.put(a, j)
}

// useJoinToken spends a token. A wrong purpose leaves the token unspent.
func (a *applier) useJoinToken(d *useJoinTokenData) (any, error) {
	j, err := a.spendToken(d.Hash, d.Purpose)
	if err != nil {
		return nil, err
	}
	if err := tokenTable.put(a, j); err != nil {
		return nil, err
	}
	return j, nil
}

// spendToken returns the token marked as used; the caller stores it. The lookup is by the hash of a 256-bit secret, so
// its timing reveals nothing about other secrets.
func (a *applier) spendToken(hash []byte, purpose string) (*identity.JoinToken, error) {
	if len(hash) == 0 {
		return nil, fmt.Errorf("%w: no join token", identity.ErrUnauthenticated)
	}
	j, err := tokenTable.get(a.state, string(hash))
	switch {
	case err != nil:
		return nil, err
	case j == nil:
		return nil, fmt.Errorf("%w: unknown join token. It has expired, or this cluster did not create it. "+
			`Create a new token with "countersign token create"`, identity.ErrUnauthenticated)
	}
	if err := j.Admits(purpose, a.now); err != nil {
		return nil, err
	}
	j.UsedAt = a.now
	return j, nil
}

func (l *loader) reindexToken(r *identity.JoinToken) error {
	if _, ok := l.tokenIDs[r.ID]; ok {
		return fmt.Errorf("duplicate join token ID %s", r.ID)
	}
	l.tokenIDs[r.ID] = string(r.Hash)
	l.expiry[string(tokenExpiryKey(r))] = ""
	return nil
}
