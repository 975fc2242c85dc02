package vaultapi

import (
	"context"
	"crypto/sha256"
	"errors"
	"maps"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// Revocations holds the revoked tokens for all members. id is the SPIFFE ID of a token's login.
type Revocations interface {
	// Revoke must return nil only once the revocation is durable. It must wrap identity.ErrExhausted if the cluster
	// has no room.
	Revoke(ctx context.Context, c Caller, id string, t secret.Token) error
	// Revoked is asked at every request, and must not block.
	Revoked(id string, t secret.Token) bool
}

// maxRevoked bounds the tokens that a member remembers by itself.
const maxRevoked = 100_000

// revoked holds the tokens that were revoked at this member while the cluster could not store them.
type revoked struct {
	mu    sync.RWMutex
	until map[[sha256.Size]byte]int64
	swept int64 // when, in Unix seconds
}

func (r *revoked) has(c credential) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	_, ok := r.until[c.sum]
	return ok
}

// add reports whether there was room.
func (r *revoked) add(c credential, at time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.until == nil {
		r.until = map[[sha256.Size]byte]int64{}
	}
	if now := at.Unix(); now/60 != r.swept/60 {
		r.swept = now
		maps.DeleteFunc(r.until, func(_ [sha256.Size]byte, until int64) bool { return until <= now })
	}
	if len(r.until) >= maxRevoked {
		return false
	}
	r.until[c.sum] = c.token().Until
	return true
}

// token describes the token with the end of its renewable life, for which a revocation must be kept.
func (c credential) token() secret.Token {
	return secret.Token{Hash: c.sum[:], Login: c.Login, Until: max(c.Until, c.Limit)}
}

func (h *Handler) isRevoked(c credential) bool {
	return h.revoked.has(c) || h.cfg.Revocations != nil && h.cfg.Revocations.Revoked(c.ID, c.token())
}

// revoke serves revoke-self. After an error the token may still be valid, so that the client can try again. What no
// retry can revoke gets a warning instead, because clients call this when they close, and fail with it.
func (h *Handler) revoke(r *request) (any, error) {
	c := r.shown
	warn := func(did string) (any, error) {
		until := time.Unix(c.token().Until, 0).UTC().Format(time.RFC3339)
		return &envelope{Warnings: []string{
			did + " is valid until " + until + ". To block access on all members, add a secret policy that denies " +
				c.ID,
		}}, nil
	}
	if c.sum == [sha256.Size]byte{} {
		return warn("nothing was revoked, because the request used an SVID instead of a login token. The SVID")
	}
	if h.cfg.Revocations != nil {
		r.explain = true
		err := h.cfg.Revocations.Revoke(r.Context(), r.caller, c.ID, c.token())
		if !errors.Is(err, identity.ErrExhausted) {
			return noContent{}, err
		}
	}
	if !h.revoked.add(c, h.cfg.Now()) {
		return warn("nothing was revoked, because this member already tracks too many revoked tokens. The token")
	}
	return warn("the token is revoked at this member only, until the member restarts, because the cluster holds " +
		"too many revoked tokens. On other members, the token")
}
