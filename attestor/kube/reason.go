package kube

import (
	"errors"

	"countersign.io/countersign/identity"
)

// reason says why a token was refused, in one clause that discloses nothing about the registrations.
type reason string

const (
	badForm       reason = "it is not a well-formed token of a pod's service account"
	noJWT         reason = "it is not a well-formed JSON Web Token"
	notBound      reason = "it is not bound to a pod and its node"
	expired       reason = "it has expired"
	notYetValid   reason = "it is not valid yet"
	badIssuer     reason = "its issuer is unknown here"
	badAudience   reason = "it is for the wrong audience"
	badKey        reason = "it is not signed by a known key of its issuer"
	podGone       reason = "its pod is gone or has finished"
	reviewRefused reason = "its API server does not accept it"
)

// reasonError attaches a reason to an error without changing its text.
type reasonError struct {
	error
	why  reason
	only bool // for expired and notYetValid: the token failed no other check
}

func (e *reasonError) Unwrap() error { return e.error }

// Is matches identity.ErrWrongTime, in addition to the wrapped sentinel.
func (e *reasonError) Is(target error) bool { return e.only && target == identity.ErrWrongTime }

// Reason returns the part of an error of Verify that an unauthenticated caller may see. The full text names audiences,
// hosts and paths, and is for authenticated callers and the log.
func Reason(err error) string {
	var r *reasonError
	switch {
	case errors.As(err, &r):
		return string(r.why)
	case errors.Is(err, identity.ErrInvalid):
		return string(badForm)
	case errors.Is(err, identity.ErrUnavailable):
		return "it cannot be verified at the moment. Try again, or ask another member"
	case errors.Is(err, identity.ErrPrecondition):
		return "it could belong to more than one Kubernetes cluster"
	}
	return "it is not accepted"
}
