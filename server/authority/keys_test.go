package authority

import (
	"context"
	"crypto"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
)

func TestErrorsOfAKeysService(t *testing.T) {
	for cause, want := range map[error]codes.Code{
		identity.ErrDenied: codes.FailedPrecondition, identity.ErrNotFound: codes.FailedPrecondition,
		identity.ErrInvalid: codes.FailedPrecondition, identity.ErrUnavailable: codes.Unavailable,
	} {
		var k Keys
		k.X509Key = func(context.Context, identity.Algorithm) (crypto.Signer, string, error) {
			return nil, "", fmt.Errorf("asking the KMS: %w", cause)
		}
		_, err := k.makeAuthority(t.Context(), identity.AuthorityX509, identity.P256, false)
		if api.Code(err) != want || !strings.Contains(err.Error(), "asking the KMS: "+cause.Error()) {
			t.Errorf("got %v with the code %v, want %v", err, api.Code(err), want)
		}
	}
}
