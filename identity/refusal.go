package identity

import "errors"

// Refusal is why a call was refused, from a fixed table, for counting. The place of the refusal wraps it instead of its
// sentinel: it has the sentinel's text, and errors.Is finds the sentinel through it.
type Refusal uint8

// The refusals. From RefusedInvalid on they stand for every other error with that sentinel.
const (
	RefusedNoEntry Refusal = iota
	RefusedWrongNode
	RefusedBanned
	RefusedAgentGone
	RefusedSVIDExpired
	RefusedToken
	RefusedTokenTime
	RefusedJoinToken
	RefusedWrongCaller
	RefusedNoRole
	RefusedNoPolicy
	RefusedRate
	RefusedKubeAway
	RefusedUnrecorded
	RefusedCannotSign
	RefusedStale
	RefusedInvalid
	RefusedUnauthenticated
	RefusedDenied
	RefusedNotFound
	RefusedConflict
	RefusedLimit
	RefusedUnavailable
	RefusedInternal
	// Refusals is how many there are.
	Refusals
)

var refusalTable = [Refusals]struct {
	name     string
	sentinel error
}{
	RefusedNoEntry:         {"no_entry", ErrDenied},
	RefusedWrongNode:       {"wrong_node", ErrDenied},
	RefusedBanned:          {"banned", ErrDenied},
	RefusedAgentGone:       {"agent_gone", ErrDenied},
	RefusedSVIDExpired:     {"svid_expired", ErrUnauthenticated},
	RefusedToken:           {"token_invalid", ErrUnauthenticated},
	RefusedTokenTime:       {"token_time", ErrUnauthenticated},
	RefusedJoinToken:       {"join_token", ErrUnauthenticated},
	RefusedWrongCaller:     {"wrong_caller", ErrDenied},
	RefusedNoRole:          {"no_role", ErrDenied},
	RefusedNoPolicy:        {"no_policy", ErrDenied},
	RefusedRate:            {"rate_limit", ErrExhausted},
	RefusedKubeAway:        {"kube_unavailable", ErrUnavailable},
	RefusedUnrecorded:      {"audit_unavailable", ErrUnavailable},
	RefusedCannotSign:      {"cannot_sign", ErrUnavailable},
	RefusedStale:           {"stale", ErrUnavailable},
	RefusedInvalid:         {"invalid", ErrInvalid},
	RefusedUnauthenticated: {"unauthenticated", ErrUnauthenticated},
	RefusedDenied:          {"denied", ErrDenied},
	RefusedNotFound:        {"not_found", ErrNotFound},
	RefusedConflict:        {"conflict", ErrPrecondition},
	RefusedLimit:           {"limit", ErrExhausted},
	RefusedUnavailable:     {"unavailable", ErrUnavailable},
	RefusedInternal:        {"internal", nil},
}

// Name is the value of the metric's label. It must not change after its release.
func (r Refusal) Name() string { return refusalTable[r].name }

func (r Refusal) Unwrap() error { return refusalTable[r].sentinel }

func (r Refusal) Error() string {
	if err := r.Unwrap(); err != nil {
		return err.Error()
	}
	return r.Name()
}

// Mark gives r as the reason for another package's error, whose text and sentinel stay as they are.
func (r Refusal) Mark(err error) error { return &marked{err, r} }

type marked struct {
	error
	why Refusal
}

func (m *marked) Unwrap() error { return m.error }

// RefusalOf returns the reason that the place of the refusal gave, if it gave one.
func RefusalOf(err error) (Refusal, bool) {
	if m, ok := errors.AsType[*marked](err); ok {
		return m.why, true
	}
	return errors.AsType[Refusal](err)
}
