package accessmodel

import (
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest/world"
)

// reserve makes an admin of an ID that other entries may give, which takes it from their workloads. It then deletes the
// admin's entry unchecked, because issuance ends a reservation by its own clock, and the model could not look ahead.
func (m *Model) reserve() {
	id := td + Pick(m, "/a", "/b", "/t/web")
	m.put(nil, &identity.Entry{
		SPIFFEID: id, Selectors: []identity.Selector{"k8s:cluster:c1", "k8s:ns:ci", "k8s:sa:admin"},
		AdminRole: identity.AdminReader,
	}, false)

	ctx := world.Accepting(m.T.Context(), string(warning.IDChanged), string(warning.DefaultIdentity),
		string(warning.DefaultIDLost))
	for _, e := range m.State.AdminEntries(id) {
		m.OK(adminv1.NewAdminClient(m.Root).DeleteEntry(ctx, &adminv1.NameRequest{Name: e.ID}))
	}
	m.now = m.observe()
}
