package federations

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/featurelevel"
)

// atLevel is a state that claims another feature level.
type atLevel struct {
	State
	level *uint32
}

func (s atLevel) Level() uint32 { return *s.level }

func TestPartnerMovesToPostQuantum(t *testing.T) {
	m, level := servertest.NewMember(t).WithAuthorities(), uint32(featurelevel.Algorithms-1)
	s, err := New(Config{Self: m.Self, State: atLevel{m.State, &level}, Cluster: m.Cluster.View(), RPC: m.RPC})
	m.State.Must(err)
	td := spiffeid.RequireTrustDomainFromString("partner.org")
	f, err := m.State.PutFederation(t.Context(), m.Now, identity.Federation{
		TrustDomain: td.Name(), URL: "https://partner.test/bundle", Profile: identity.ProfileWeb,
	}, false, 0)
	m.State.Must(err)
	newRoot := func(alg identity.Algorithm) []byte {
		root, _, err := ca.NewX509Authority(td, alg, time.Hour, m.Now)
		m.State.Must(err)
		return root.Cert
	}
	key, _, err := ca.NewJWTAuthority(identity.MLDSA65, time.Hour, m.Now)
	m.State.Must(err)
	classical, first := newRoot(identity.P384), newRoot(identity.MLDSA65)
	published := &identity.Bundle{
		TrustDomain: td, Sequence: 1, X509: [][]byte{classical, first}, JWT: map[string][]byte{"k": key.PublicKey},
	}
	fetch := func(roots, jwtKeys int, says string) *identity.Bundle {
		t.Helper()
		slices.SortFunc(published.X509, slices.Compare)
		warning, err := s.StoreBundle(t.Context(), m.State.Federations()[0], published)
		m.State.Must(err)
		b := m.State.Federated(td.Name())
		if len(b.X509) != roots || len(b.JWT) != jwtKeys {
			t.Fatalf("stored %d roots and %d JWT keys, want %d and %d", len(b.X509), len(b.JWT), roots, jwtKeys)
		}
		if !strings.Contains(warning, says) || (warning == "") != (says == "") {
			t.Errorf("got the warning %q, want %q", warning, says)
		}
		return b
	}

	fetch(1, 0, "2 ML-DSA keys are ignored, because storing ML-DSA keys needs feature level 11")
	level++
	b := fetch(2, 1, "") // although the sequence is the same
	var x checks.Report
	examineHeldBack(&x, b)
	if len(b.HeldBack) != 2 || len(x.Findings) != 1 || x.Findings[0].Severity != checks.Warning {
		t.Errorf("%d keys are held back, with the findings %v; want 2, and a warning", len(b.HeldBack), x.Findings)
	}

	// New keys beyond the limit displace neither classical keys nor those that SVIDs may already depend on.
	published.Sequence++
	for range 30 {
		published.X509 = append(published.X509, newRoot(identity.MLDSA65))
	}
	b = fetch(23, 1, "9 ML-DSA keys are ignored, because the bundle would exceed its limits")
	for _, root := range [][]byte{classical, first} {
		if !slices.ContainsFunc(b.X509, func(der []byte) bool { return slices.Equal(der, root) }) {
			t.Error("an earlier root was displaced")
		}
	}

	f.PublishMLDSA = true
	_, err = m.State.PutFederation(t.Context(), m.Now, f, true, 0)
	m.State.Must(err)
	if held := m.State.Federated(td.Name()).HeldBack; held != nil {
		t.Errorf("%d keys are held back after the opt-in, want none", len(held))
	}
}
