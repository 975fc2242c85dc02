package admin

import (
	"context"
	"errors"
	"testing"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
)

// previewWith answers every preview with these warnings.
type previewWith struct {
	grpc.ClientConnInterface
	warnings []*adminv1.Warning
}

func (p previewWith) Invoke(_ context.Context, _ string, _, reply any, _ ...grpc.CallOption) error {
	if preview, ok := reply.(*adminv1.PreviewResponse); ok {
		preview.NamedWarnings = p.warnings
	}
	return nil
}

func TestPinningNeedsAMemberThatPins(t *testing.T) {
	shared := string(warning.SelectorsWidened)
	for about, tc := range map[string]struct {
		pinTo    string
		warnings []*adminv1.Warning
		stops    bool
	}{
		"the member ignores the request": {"main", []*adminv1.Warning{{Name: shared, Blocks: true}}, true},
		"the member pins all entries":    {"main", nil, false},
		"a managed entry is accepted":    {"main", []*adminv1.Warning{{Name: shared, Refuses: true}}, false},
		"nobody asks for pinning":        {"", []*adminv1.Warning{{Name: shared, Blocks: true}}, false},
	} {
		cmd, k := &cobra.Command{}, &adminv1.KubeCluster{Name: "west"}
		cmd.Flags().String(pinFlag, tc.pinTo, "")

		_, err := previewPinning(t.Context(), cmd, previewWith{warnings: tc.warnings}, k)
		if errors.Is(err, identity.ErrPrecondition) != tc.stops || k.PinEntriesTo != tc.pinTo {
			t.Errorf("%s: error = %v, and the request pins to %q", about, err, k.PinEntriesTo)
		}
	}
}
