package admin

import (
	"context"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/kubejoin"
	"countersign.io/countersign/identity"
)

func TestLeavingByAWrongContext(t *testing.T) {
	for _, tc := range []struct {
		fails              string // kubectl's command
		up, force, refused bool
	}{
		{fails: "config", up: true, refused: true},
		{fails: "config", up: true, force: true},
		{fails: "config"}, // the context was deleted with its cluster
		{fails: "get", up: true},
	} {
		b := bothSides{cluster: kubejoin.Cluster{
			Name: "edge",
			Kubectl: func(_ context.Context, _ []byte, args ...string) ([]byte, error) {
				if args[2] == tc.fails {
					return nil, identity.ErrUnavailable
				}
				return nil, nil
			},
		}}
		old := &adminv1.KubeCluster{Kubeconfig: identity.KubeconfigJoined}
		d, err := b.planLeave(t.Context(), old, tc.force, func() bool { return tc.up })
		if (err != nil) != tc.refused || (len(d.left) == 0) != tc.refused {
			t.Errorf("%+v: got %v, and %q is left", tc, err, d.left)
		}
	}
}
