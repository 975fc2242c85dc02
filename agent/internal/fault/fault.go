// Package fault classifies the agent's errors: whether a retry can help, and what a workload is told.
package fault

import (
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
)

// ErrBadResponse marks an invalid response from a member. The next member may give a valid one.
var ErrBadResponse = errors.New("invalid response from the member")

// Transient reports whether an error is independent of the caller and the request, so that the same call may succeed
// later or at another member.
func Transient(err error) bool {
	if errors.Is(err, ErrBadResponse) {
		return true
	}
	switch api.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.ResourceExhausted,
		codes.Internal, codes.Unknown,
		codes.Aborted, codes.DataLoss, codes.Unimplemented:
		return true
	}
	return false
}

// Refused reports whether a member did not accept the agent itself.
func Refused(err error) bool {
	return errors.Is(err, identity.ErrDenied) || errors.Is(err, identity.ErrUnauthenticated)
}

// Denied wraps a final refusal as the error that a workload receives.
func Denied(err error) error {
	if errors.Is(err, identity.ErrDenied) {
		return err
	}
	return fmt.Errorf("%w: %v", identity.ErrDenied, err)
}

// Unavailable wraps a failure that is not about the workload as the error that the workload receives.
func Unavailable(err error) error {
	if errors.Is(err, identity.ErrUnavailable) {
		return err
	}
	return fmt.Errorf("%w: %w", identity.ErrUnavailable, errcode.Flatten(err))
}
