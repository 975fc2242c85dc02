//go:build linux

package client

import (
	"errors"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

func TestRelayThatFailsSaysWhy(t *testing.T) {
	l, err := Target{Relay: []string{"sh", "-c", "echo no such $0 >&2; exit 1", "context"}}.Dial(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	_, err = adminv1.NewAdminClient(l.Conn).GetBundle(t.Context(), &adminv1.Empty{})
	if err = l.Explain(err); !errors.Is(err, identity.ErrUnavailable) ||
		!strings.Contains(err.Error(), "no such context") {
		t.Errorf("got %v, want the command's message", err)
	}
}
