package identity

import "errors"

// The sentinel errors: what a caller branches on. Wrap one with a message that says what was wrong, where,
// and what to do; package api maps each to a gRPC code and back.
var (
	// ErrInvalid: the input is malformed or contradicts itself; the same call cannot succeed.
	ErrInvalid = errors.New("invalid input")
	// ErrUnauthenticated: the evidence was not accepted.
	ErrUnauthenticated = errors.New("not authenticated")
	// ErrWrongTime accompanies ErrUnauthenticated if the evidence's only fault is that it is expired or not yet valid
	// by the verifier's clock. Newer evidence, a later attempt or another member may succeed.
	ErrWrongTime = errors.New("wrong time")
	// ErrDenied: the caller is authenticated but not entitled. A workload without identity gets this.
	ErrDenied = errors.New("permission denied")
	// ErrNotFound: there is no such thing.
	ErrNotFound = errors.New("not found")
	// ErrExists: there is such a thing already.
	ErrExists = errors.New("already exists")
	// ErrPrecondition: the state does not allow it (a token already used, a clean-up pending).
	ErrPrecondition = errors.New("precondition failed")
	// ErrExhausted: the caller has exceeded a limit.
	ErrExhausted = errors.New("over the limit")
	// ErrUnavailable: the failure is transient. The caller should retry, perhaps at another member.
	ErrUnavailable = errors.New("unavailable")
)
