package console

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
)

func TestScopedReaderIsNotSentForAWiderRole(t *testing.T) {
	const refusal = "ListAgents needs the role reader"
	reworded := errcode.Received(errcode.Of(errcode.ErrClusterWideCall), "other words")
	for err, asks := range map[error]bool{
		status.Error(codes.PermissionDenied, refusal):                    true,
		api.ToStatus(fmt.Errorf("%w: %w", identity.ErrDenied, reworded)): false,
	} {
		if f := explain(err); strings.Contains(f.Todo, "Ask") != asks {
			t.Errorf("%v: got %+v, want the advice to ask for a role: %t", err, f, asks)
		}
	}
}
