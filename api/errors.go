// Package api is the wire: the .proto files by service and version, the code generated from them, and the
// conversion between wire messages and the values of package identity. It decides nothing.
package api

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api/errcode"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/redact"
)

// table is the one mapping between sentinel errors and gRPC codes, in both directions.
func table() []struct {
	err  error
	code codes.Code
} {
	return []struct {
		err  error
		code codes.Code
	}{
		{identity.ErrInvalid, codes.InvalidArgument},
		{identity.ErrUnauthenticated, codes.Unauthenticated},
		{identity.ErrDenied, codes.PermissionDenied},
		{identity.ErrNotFound, codes.NotFound},
		{identity.ErrExists, codes.AlreadyExists},
		{identity.ErrPrecondition, codes.FailedPrecondition},
		{identity.ErrExhausted, codes.ResourceExhausted},
		{identity.ErrUnavailable, codes.Unavailable},
		{context.DeadlineExceeded, codes.DeadlineExceeded},
		{context.Canceled, codes.Canceled},
	}
}

// Code is the gRPC code of an error; Internal for one that wraps no sentinel.
func Code(err error) codes.Code {
	if err == nil {
		return codes.OK
	}
	for _, row := range table() {
		if errors.Is(err, row.err) {
			return row.code
		}
	}
	if s, ok := status.FromError(err); ok {
		return s.Code()
	}
	return codes.Internal
}

// ToStatus converts an error to a gRPC status. The text of an error that wraps no sentinel is not sent, because it was
// not written for remote callers.
func ToStatus(err error) error {
	if err == nil {
		return nil
	}
	return toStatus(err, err.Error(), errcode.Of(err))
}

// ToStatusSaying is ToStatus with a replacement text, for callers that may not read the error's own. It also withholds
// the error's reason, which would reveal a part of that text.
func ToStatusSaying(err error, text string) error { return toStatus(err, text, "") }

func toStatus(err error, text, reason string) error {
	code := Code(err)
	if code == codes.Internal {
		return status.Error(codes.Internal, "internal error: see the log of the member or agent that handled the "+
			"request")
	}
	st := status.New(code, redact.String(text))
	if wrongTime := errors.Is(err, identity.ErrWrongTime); wrongTime || reason != "" {
		if marked, err := st.WithDetails(&workloadv1.Error{WrongTime: wrongTime, Reason: reason}); err == nil {
			st = marked
		}
	}
	return st.Err()
}

// FromStatus turns an error of a call into one that wraps the sentinel of its code.
func FromStatus(err error) error {
	s, ok := status.FromError(err)
	if err == nil || !ok {
		return err
	}
	return ErrorFromWire(errorOf(s))
}

// errorOf converts a status to the error message that a response embeds.
func errorOf(s *status.Status) *workloadv1.Error {
	e := &workloadv1.Error{Code: uint32(s.Code()), Message: s.Message()}
	for _, d := range s.Details() {
		if mark, ok := d.(*workloadv1.Error); ok {
			e.WrongTime = e.WrongTime || mark.WrongTime
			e.Reason = cmp.Or(e.Reason, mark.Reason)
		}
	}
	return e
}

// ErrorToWire converts a result of ToStatus to the error of one request in a batch.
func ErrorToWire(err error) *workloadv1.Error { return errorOf(status.Convert(err)) }

// ErrorFromWire is the inverse of ErrorToWire, with the sentinel wrapped; nil for code OK.
func ErrorFromWire(e *workloadv1.Error) error {
	code := codes.Code(e.Code)
	if code == codes.OK {
		return nil
	}
	message := strings.ReplaceAll(e.Message, "\n", "; ")
	for _, row := range table() {
		if row.code == code {
			return &remoteError{
				sentinel: row.err, message: message, wrongTime: e.WrongTime,
				reason: errcode.Received(e.Reason, message),
			}
		}
	}
	return fmt.Errorf("%s: %s", code, message)
}

// remoteError wraps a sentinel without adding its text, which the peer's message already contains.
type remoteError struct {
	sentinel  error
	message   string
	wrongTime bool
	reason    error
}

func (e *remoteError) Error() string {
	if e.message == "" {
		return e.sentinel.Error()
	}
	return e.message
}
func (e *remoteError) Unwrap() error { return e.sentinel }

// Is matches what an error can carry in addition to its sentinel: identity.ErrWrongTime, and an error of package
// errcode.
func (e *remoteError) Is(target error) bool {
	return (e.wrongTime && target == identity.ErrWrongTime) || errors.Is(e.reason, target)
}
