package federations

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/roottest"
	"countersign.io/countersign/server/authority/keyreuse"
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

// Public keys are easy to copy, so a partner must not be able to block another's bundle by publishing its next key.
func TestPartnerCannotFreezeAnother(t *testing.T) {
	m := servertest.NewMember(t).WithAuthorities()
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

// X509-SVID, section 3.2: a signing certificate may be in another trust domain than its leaves.
func TestRootMayNameOnlyAnUnrelatedTrustDomain(t *testing.T) {
	m := servertest.NewMember(t).WithAuthorities()
	s, err := New(Config{Self: m.Self, State: m.State, Cluster: m.Cluster.View(), RPC: m.RPC})
	m.State.Must(err)
	for _, row := range []struct {
		partner, named string
		want           error
	}{
		{"a.org", "a.org", nil},
		{"b.org", "company.org", nil},
		{"c.org", "a.org", identity.ErrInvalid},
		{"d.org", m.Self.TrustDomain.Name(), identity.ErrInvalid},
	} {
		f, err := m.State.PutFederation(t.Context(), m.Now, identity.Federation{
			TrustDomain: row.partner, URL: "https://" + row.partner + ".test/bundle", Profile: identity.ProfileWeb,
		}, false, 0)
		m.State.Must(err)
		root, _, err := ca.NewX509Authority(spiffeid.RequireTrustDomainFromString(row.named), identity.P256, time.Hour,
			m.Now)
		m.State.Must(err)
		_, err = s.StoreBundle(t.Context(), f, &identity.Bundle{Sequence: 1, X509: [][]byte{root.Cert}})
		if !errors.Is(err, row.want) {
			t.Errorf("a root of %s that names %s: got the error %v, want %v", row.partner, row.named, err, row.want)
		}
	}
	for td, want := range map[string]error{"company.org": identity.ErrPrecondition, "e.org": nil} {
		if err := s.checkNewPartner(td); !errors.Is(err, want) {
			t.Errorf("the new partner %s: got the error %v, want %v", td, err, want)
		}
	}
}

func TestExtendedRootIsASharedKey(t *testing.T) {
	root := roottest.New(t)
	ours := &identity.Bundle{X509: [][]byte{root.Raw}}
	for shared, theirs := range map[bool]roottest.Root{true: root.Extended(t), false: roottest.New(t)} {
		bundle := &identity.FederatedBundle{X509: [][]byte{theirs.Raw}}
		got := keyreuse.SharedKey("partner.org", bundle, "example.org", ours)
		if (got != "") != shared {
			t.Errorf("SharedKey = %q, want a shared key: %t", got, shared)
		}
	}
}
