//go:build !nocontroller

package controller

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
)

type answersWith codes.Code

func (a answersWith) ReadForSync(context.Context, *adminv1.ReadForSyncRequest,
	...grpc.CallOption) (*adminv1.ReadForSyncResponse, error) {
	return &adminv1.ReadForSyncResponse{Secret: &secretv1.Secret{Name: "shop/a"}}, status.Error(codes.Code(a), "no")
}

func TestOnlyADecisionWithdrawsAValue(t *testing.T) {
	admitted := func(context.Context) error { return nil }
	for code, want := range map[codes.Code]error{
		codes.OK: nil, codes.PermissionDenied: identity.ErrDenied, codes.NotFound: identity.ErrNotFound,
		codes.InvalidArgument: identity.ErrUnavailable, codes.Unavailable: identity.ErrUnavailable,
		codes.Unauthenticated: identity.ErrUnavailable, codes.Unimplemented: identity.ErrUnavailable,
		codes.DeadlineExceeded: identity.ErrUnavailable, codes.ResourceExhausted: identity.ErrUnavailable,
	} {
		got, _, err := remoteSecrets{answersWith(code), admitted}.ReadForSync(t.Context(), "", nil, "shop/a", "")
		if !errors.Is(err, want) || (got == nil) != (want != nil) {
			t.Errorf("%v: got %v, %v; want %v", code, got, err, want)
		}
	}
	_, _, err := remoteSecrets{answersWith(codes.OK), admitted}.ReadForSync(t.Context(), "", nil, "shop/b", "")
	if !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("an answer about another secret: %v", err)
	}
	stranger := remoteSecrets{answersWith(codes.PermissionDenied),
		func(context.Context) error { return identity.ErrDenied }}
	if _, _, err := stranger.ReadForSync(t.Context(), "", nil, "shop/a", ""); errors.Is(err, identity.ErrDenied) ||
		!errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("a refusal of the controller itself: %v", err)
	}
}
