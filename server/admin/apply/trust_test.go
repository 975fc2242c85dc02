package apply

import (
	"errors"
	"testing"

	"countersign.io/countersign/identity"
)

func TestOldExportCannotBringBackALostCluster(t *testing.T) {
	type clusters = []identity.KubeCluster
	lost := identity.KubeCluster{Name: "main", Issuer: "https://kube.test", Kubeconfig: "in-cluster"}
	west := lost
	west.Name, west.DefaultID = "west", "/west"+identity.DefaultKubeID
	neverJoined, elsewhere, otherIssuer := west, west, west
	neverJoined.DefaultID = identity.DefaultKubeID
	elsewhere.Kubeconfig = "/etc/west.kubeconfig"
	otherIssuer.Issuer = "https://west.test"

	for name, tc := range map[string]struct {
		before, after clusters
		want          error
	}{
		"after a takeover":         {clusters{west}, clusters{lost, west}, identity.ErrPrecondition},
		"twice on purpose":         {clusters{neverJoined}, clusters{lost, neverJoined}, nil},
		"another kubeconfig":       {clusters{elsewhere}, clusters{lost, elsewhere}, nil},
		"another issuer":           {clusters{otherIssuer}, clusters{lost, otherIssuer}, identity.ErrPrecondition},
		"the files create both":    {nil, clusters{lost, west}, nil},
		"the files delete the old": {clusters{west}, clusters{lost}, nil},
	} {
		if err := checkNotLost(&lost, tc.before, tc.after); !errors.Is(err, tc.want) {
			t.Errorf("%s: got %v, want %v", name, err, tc.want)
		}
	}
}
