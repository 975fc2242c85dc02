package client

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
)

// A call that got no answer in time means that the member is unavailable. A command that stopped watching does not.
func TestExplainDeadline(t *testing.T) {
	late := status.Error(codes.DeadlineExceeded, "context deadline exceeded")
	for _, remote := range []bool{false, true} {
		l := &Link{where: "there", remote: remote}
		for _, err := range []error{late, fmt.Errorf("listing: %w", late), fmt.Errorf("a: %w", api.FromStatus(late))} {
			err = l.Explain(err)
			if !errors.Is(err, identity.ErrUnavailable) || !errors.Is(err, context.DeadlineExceeded) ||
				!strings.Contains(err.Error(), "member at there") || !strings.Contains(err.Error(), "still be made") {
				t.Errorf("remote %t: %v", remote, err)
			}
		}
		for _, err := range []error{
			fmt.Errorf("stopped watching: %v", context.DeadlineExceeded), status.Error(codes.Canceled, "interrupted"),
		} {
			if err = l.Explain(err); errors.Is(err, identity.ErrUnavailable) {
				t.Errorf("remote %t: %v", remote, err)
			}
		}
	}
}
