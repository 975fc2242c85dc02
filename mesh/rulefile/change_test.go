package rulefile

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
)

// previewer has every rule, and answers a preview with err. Any change panics.
type previewer struct {
	adminv1.IntentionsClient
	err error
}

func (previewer) GetIntention(_ context.Context, r *adminv1.IntentionRequest,
	_ ...grpc.CallOption) (*meshv1.Intention, error) {
	return &meshv1.Intention{Id: r.Id}, nil
}

func (p previewer) PreviewIntention(context.Context, *adminv1.PutIntentionRequest,
	...grpc.CallOption) (*adminv1.PutIntentionResponse, error) {
	return nil, api.ToStatus(p.err)
}

// A reader's dry run is refused as the deletion would be. A rule that could not be stored again can still be deleted.
func TestDryDeleteNeedsTheRole(t *testing.T) {
	wants := map[error]error{nil: nil, identity.ErrInvalid: nil, identity.ErrDenied: identity.ErrDenied}
	for preview, want := range wants {
		_, err := Delete(t.Context(), previewer{err: preview}, "A", true)
		if !errors.Is(api.FromStatus(err), want) {
			t.Errorf("the preview says %v, and the dry run %v", preview, err)
		}
	}
}
