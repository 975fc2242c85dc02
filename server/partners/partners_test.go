package partners

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/newest"
	"countersign.io/countersign/server/servertest"
)

// A partner that publishes our root could otherwise merge the two trust domains.
func TestPartnerMayNotPublishOurRoot(t *testing.T) {
	m := newest.Member(t).WithAuthorities()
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

// Public keys are easy to copy, so a partner must not be able to block another's bundle by publishing its next key.
func TestPartnerCannotFreezeAnother(t *testing.T) {
	m := newest.Member(t).WithAuthorities()
	s, err := New(Config{Self: m.Self, State: m.State, Cluster: m.Cluster.View(), RPC: m.RPC})
	m.State.Must(err)
	put := func(td, host string, pin *identity.FederatedBundle) {
		_, err := m.State.PutFederation(t.Context(), m.Now, identity.Federation{
			TrustDomain: td, URL: "https://" + host + "/bundle", Profile: identity.ProfileWeb, Bundle: pin,
		}, true, 0)
		m.State.Must(err)
	}
	fetched := func(td string, sequence uint64, root []byte) (string, error) {
		all := m.State.Federations()
		i := slices.IndexFunc(all, func(f identity.Federation) bool { return f.TrustDomain == td })
		return s.StoreBundle(t.Context(), all[i], &identity.Bundle{Sequence: sequence, X509: [][]byte{root}})
	}
	revoked, next := servertest.NewUpstream(t).Root.Raw, servertest.NewUpstream(t).Root.Raw
	put("a.org", "a.test", nil)
	put("b.org", "b.test", &identity.FederatedBundle{Sequence: 1, X509: [][]byte{revoked}})
	if _, err := fetched("a.org", 1, revoked); !errors.Is(err, identity.ErrPrecondition) {
		t.Errorf("a first bundle with another partner's root: %v", err)
	}
	_, err = fetched("a.org", 1, next)
	m.State.Must(err)

	for range 2 { // the warning outlasts the change
		if warning, err := fetched("b.org", 2, next); err != nil || !strings.Contains(warning, `belongs to "a.org"`) {
			t.Errorf("a new root that another partner published first: warning %q, error %v", warning, err)
		}
	}
	if got := m.State.Federated("b.org").X509; len(got) != 1 || !slices.Equal(got[0], next) {
		t.Error("the revoked root was not replaced")
	}

	put("c.org", "a.test", &identity.FederatedBundle{Sequence: 1, X509: [][]byte{revoked}})
	if _, err := fetched("c.org", 2, next); !errors.Is(err, identity.ErrPrecondition) {
		t.Errorf("a bundle from another partner's URL: %v", err)
	}
}
