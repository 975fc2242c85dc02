// Package secretcopy encodes what the holder of a secret's copy tells a member about it. server/secrets/secretcache
// answers.
package secretcopy

import (
	"encoding/json"
	"fmt"
	"strings"
	"time"
)

// MaxCopies is how many copies one read may ask about.
const MaxCopies = 64

// UnusableVersion is the format with which an agent begins a copy's fault. Members read the version's number from it,
// also from agents of other releases, so it must not change.
const UnusableVersion = "version %d cannot be used"

// SeedTime is how long a Kubernetes API server keeps its copy of a seed after it has decrypted it or written with it
// (cacheTTL in k8s.io/apiserver). Reads do not extend it.
const SeedTime = 24 * time.Hour

// Receipt says which version a copy is, and at which point of the cluster's history it was read. It is neither secret
// nor signed: a false one gains its holder no value.
type Receipt struct {
	ID                 string // of the version
	Sequence, Revision uint64
	ExpiresAt          time.Time // zero: never
}

const (
	receiptFormat = "v1 %s %d %d %d"
	maxReceipt    = 160
)

// String returns the form that is sent and stored.
func (r Receipt) String() string {
	var expiry int64
	if !r.ExpiresAt.IsZero() {
		expiry = r.ExpiresAt.UnixMilli()
	}
	return fmt.Sprintf(receiptFormat, r.ID, r.Sequence, r.Revision, expiry)
}

// ParseReceipt returns the zero Receipt for a text that is none.
func ParseReceipt(text string) (r Receipt) {
	if text == "" || len(text) > maxReceipt {
		return Receipt{}
	}
	var expiry int64
	_, err := fmt.Sscanf(text, receiptFormat, &r.ID, &r.Sequence, &r.Revision, &expiry)
	if expiry != 0 {
		r.ExpiresAt = time.UnixMilli(expiry)
	}
	if err != nil || r.String() != text {
		return Receipt{}
	}
	return r
}

// Expired reports whether the copy has ended at now.
func (r Receipt) Expired(now time.Time) bool {
	return !r.ExpiresAt.IsZero() && !now.Before(r.ExpiresAt)
}

// Have is the field "have" of ReadForSyncRequest, which has no other place for a receipt. Without a
// receipt it is only the ID.
type Have struct {
	ID      string `json:"id,omitempty"`      // of the version whose value is not needed
	Receipt string `json:"receipt,omitempty"` // of the copy in the Secret
	// Keep asks only whether that copy may stay, and for no value. Fault is the reason, for countersign check.
	Keep  bool   `json:"keep,omitempty"`
	Fault string `json:"fault,omitempty"`
}

// String returns the form that is sent.
func (h Have) String() string {
	text, err := json.Marshal(h)
	if err != nil || h.Receipt == "" {
		return h.ID
	}
	return string(text)
}

// ParseHave is the inverse of Have.String.
func ParseHave(text string) (h Have) {
	if !strings.HasPrefix(text, "{") || json.Unmarshal([]byte(text), &h) != nil || h.Receipt == "" {
		return Have{ID: text}
	}
	return h
}
