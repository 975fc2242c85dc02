package identity

import (
	"fmt"
	"slices"
	"time"
)

// RotationPhase is the current step of a rotation.
type RotationPhase string

// The phases in order. Done and RolledBack end it.
const (
	RotationPrepare    RotationPhase = "prepare"    // the new authority is to be made
	RotationActivate   RotationPhase = "activate"   // it is in the bundle; waiting until everyone trusts it
	RotationRevoke     RotationPhase = "revoke"     // it signs; waiting until no live SVID depends on the old one
	RotationDone       RotationPhase = "done"       // the old one is revoked
	RotationRolledBack RotationPhase = "rolledback" // the new one was removed before it signed
)

// Rotation is the replacing of one authority by another, as replicated: the last one of its kind, or the one under way.
type Rotation struct {
	Kind  AuthorityKind `json:"kind"`
	New   string        `json:"new,omitempty"` // ID of the new authority; empty until it is created
	Old   string        `json:"old,omitempty"` // ID of the old authority
	Phase RotationPhase `json:"phase"`
	Why   string        `json:"why"` // who began it, or that it was due

	StartedAt time.Time `json:"started_at"`
	PhaseAt   time.Time `json:"phase_at"` // when the phase began

	// NotBefore is when the new authority signs at the earliest; zero: as soon as everyone trusts it.
	NotBefore time.Time `json:"not_before,omitzero"`
	// AckDeadline bounds the phase activate, and UseDeadline the phase revoke, each from its beginning. After the
	// deadline the rotation stops waiting and proceeds. Zero: never.
	AckDeadline time.Duration `json:"ack_deadline,omitempty"`
	UseDeadline time.Duration `json:"use_deadline,omitempty"`
	// Taint taints the old authority as soon as the new one signs, so that its SVIDs are replaced at once instead of at
	// half-life.
	Taint bool `json:"taint,omitempty"`
	// Compromised forbids cross-signing: a pin of the old authority, or of an earlier one, must not lead a client to
	// the new one.
	Compromised bool `json:"compromised,omitempty"`
	// Algorithm is that of the new authority, if the rotation changes it. It needs feature level 11.
	Algorithm Algorithm `json:"algorithm,omitempty"`
	// Ignore lists the agents and downstream clusters (by SPIFFE ID) and the members (by name) that the rotation does
	// not wait for; sorted.
	Ignore []string `json:"ignore,omitempty"`

	Revision uint64 `json:"revision,omitempty"`
}

// MaxVouchedBytes bounds the size of Authority.Vouched. Three ML-DSA certificates fit, and beside the rest of a
// member's chain they stay below the 32 KiB that Java accepts in a handshake and the audit log in a checkpoint.
const MaxVouchedBytes = 17 << 10

// MaxIgnored bounds Rotation.Ignore.
const MaxIgnored = 1000

// Ended reports whether there is nothing left to do.
func (r *Rotation) Ended() bool { return r.Phase == RotationDone || r.Phase == RotationRolledBack }

// Check validates the rotation's fields.
func (r *Rotation) Check() error {
	bad := func(format string, args ...any) error {
		return fmt.Errorf("%w: rotation of %q: "+format, append([]any{ErrInvalid, r.Kind}, args...)...)
	}
	if r.Kind != AuthorityX509 && r.Kind != AuthorityJWT {
		return bad("want a kind, %s or %s", AuthorityX509, AuthorityJWT)
	}
	switch r.Phase {
	case RotationPrepare, RotationRolledBack:
	case RotationActivate, RotationRevoke, RotationDone:
		if r.New == "" {
			return bad("phase %s without a new authority", r.Phase)
		}
	default:
		return bad("unknown phase %q", r.Phase)
	}
	if r.Algorithm != "" && !slices.Contains(AuthorityAlgorithms(), r.Algorithm) {
		return bad("unknown algorithm %.40q", string(r.Algorithm))
	}
	if r.AckDeadline < 0 || r.UseDeadline < 0 {
		return bad("a deadline is negative")
	}
	if len(r.Ignore) > MaxIgnored || !slices.IsSorted(r.Ignore) || len(r.Why) > 4096 {
		return bad("the rotation has too many names in --ignore (%d, the limit is %d), they are not sorted, or its "+
			"reason is too long (%d bytes, the limit is 4096)", len(r.Ignore), MaxIgnored, len(r.Why))
	}
	return nil
}

// LastResort reports whether a deadline of the rotation counts for members too: the old authority is compromised, or
// about to expire. Otherwise the rotation skips a member only if Ignore names it.
func (r *Rotation) LastResort() bool { return r.Compromised || !r.NotBefore.IsZero() }

// LeftRoot records that the cluster left a root of its upstream CA after a compromise. It needs feature level 8.
type LeftRoot struct {
	Pin string `json:"pin"` // the root's CA pin, which names its public key
	// Allowed says that an admin has let the root return. That covers only the taints up to Revision.
	Allowed  bool   `json:"allowed,omitempty"`
	Revision uint64 `json:"revision,omitempty"`
}
