package vaultapi

import (
	"crypto/sha256"
	"maps"
	"sync"
	"time"
)

// maxRevoked bounds the tokens that a member remembers as revoked.
const maxRevoked = 100_000

// revoked holds the tokens that were revoked at this member, until they end. It is not replicated, because some clients
// revoke their token after every read, and each would be a write to the log.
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
	r.until[c.sum] = c.Until
	return true
}

// revoke does what this member can, and says exactly that. It does not fail, because clients call it when they close
// and fail with it.
func (h *Handler) revoke(c credential) *envelope {
	did := "revoked at this member only, until it restarts: elsewhere"
	if c.sum == [sha256.Size]byte{} {
		did = "nothing was revoked, because this is an SVID and no token of a login:"
	} else if !h.revoked.add(c, h.cfg.Now()) {
		did = "nothing was revoked, because this member remembers too many revoked tokens:"
	}
	return &envelope{Warnings: []string{did + " it is valid until " + time.Unix(c.Until, 0).UTC().Format(time.RFC3339) +
		"; a policy that denies " + c.ID + " stops it everywhere"}}
}
