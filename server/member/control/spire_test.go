package control

import (
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/spiretest"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

// Agents and new members verify members by the ConfigMap's usual keys, so those never have SPIRE's.
func TestConfigMapDuringMigration(t *testing.T) {
	state := storetest.New(t, spiffeid.RequireTrustDomainFromString("example.org"), store.Level)
	spire := spiretest.NewAuthority("example.org", "SPIFFE")
	check := func(keys int, spires bool) {
		t.Helper()
		data, err := Config{State: state.Store}.bundleData(state.Bundle())
		if err != nil || len(data) != keys || data[kube.BundlePEM] != "" ||
			strings.Contains(data[kube.BundleJSON], "svid") || (data[kube.WorkloadsPEM] != "") != spires ||
			strings.Contains(data[kube.WorkloadsJSON], spire.KeyID) != spires {
			t.Errorf("%v, %v", data, err)
		}
	}
	check(2, false)
	state.Must(state.PutMigration(t.Context(), identity.Migration{
		Phase: identity.MigrationActive, Roots: []identity.SPIRERoot{{Cert: spire.Root.Raw}},
		JWT: []identity.JWTKey{{ID: spire.KeyID, PublicKey: spire.Root.RawSubjectPublicKeyInfo}},
	}))
	check(4, true)
	state.Must(state.PutMigration(t.Context(),
		identity.Migration{Phase: identity.MigrationFinished, Revision: state.Migration().Revision}))
	check(4, false)
}
