package partners

import (
	"errors"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

// A partner that publishes our root could otherwise merge the two trust domains.
func TestPartnerMayNotPublishOurRoot(t *testing.T) {
	m := servertest.NewMember(t).WithAuthorities()
	s, err := New(Config{Self: m.Self, State: m.State, Cluster: m.Cluster.View(), RPC: m.RPC})
	m.State.Must(err)
	f, err := m.State.PutFederation(t.Context(), m.Now, identity.Federation{
		TrustDomain: "other.org", URL: "https://other.test/bundle", Profile: identity.ProfileWeb,
	}, false, 0)
	m.State.Must(err)
	if _, err := s.StoreBundle(t.Context(), f, m.State.Bundle()); !errors.Is(err, identity.ErrPrecondition) ||
		m.State.Federated("other.org") != nil {
		t.Errorf("our own bundle: %v", err)
	}
	theirs := &identity.Bundle{Sequence: 1, X509: [][]byte{servertest.NewUpstream(t).Root.Raw}}
	if _, err := s.StoreBundle(t.Context(), f, theirs); err != nil || m.State.Federated("other.org") == nil {
		t.Errorf("their bundle: %v", err)
	}
}
