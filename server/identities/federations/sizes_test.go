package federations

import (
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/bundlesize"
)

func TestBundleNearItsLimit(t *testing.T) {
	for _, row := range []struct {
		roots, bytes, others int
		advice               string // empty: no finding
	}{
		{204, 0, 0, ""},
		{205, 0, 0, "ask the trust domain's operators"},
		{1, 110 << 10, 0, "ask the trust domain's operators"},
		{1, 60 << 10, 93, ""},
		{1, 60 << 10, 94, "all federated bundles share"},
	} {
		all := make([]identity.Federation, 1+row.others)
		all[0].Bundle = &identity.FederatedBundle{X509: make([][]byte, row.roots)}
		all[0].Bundle.X509[0] = make([]byte, row.bytes)
		var x checks.Report
		examineSizes(&x, all, bundlesize.MaxTotal)
		var advice string
		for _, f := range x.Findings {
			advice += f.Todo
		}
		if !strings.HasPrefix(advice, row.advice) || (advice == "") != (row.advice == "") {
			t.Errorf("%+v: got the findings %v, want the advice %q", row, x.Findings, row.advice)
		}
	}
}

func TestExpiryNeedsNoNewSequence(t *testing.T) {
	for left, warns := range map[time.Duration]bool{-time.Hour: false, time.Hour: true} {
		m := servertest.NewMember(t).WithAuthorities()
		s, err := New(Config{Self: m.Self, State: m.State, Cluster: m.Cluster.View(), RPC: m.RPC})
		m.State.Must(err)
		dropped, kept := servertest.RootUntil(t, m.Now.Add(left)), servertest.RootUntil(t, m.Now.Add(24*time.Hour))
		f, err := m.State.PutFederation(t.Context(), m.Now, identity.Federation{
			TrustDomain: "other.org", URL: "https://other.test/bundle", Profile: identity.ProfileWeb,
			Bundle: &identity.FederatedBundle{Sequence: 1, X509: [][]byte{dropped, kept}},
		}, false, 0)
		m.State.Must(err)
		warning, err := s.StoreBundle(t.Context(), f, &identity.Bundle{Sequence: 1, X509: [][]byte{kept}})
		if err != nil || (warning != "") != warns {
			t.Errorf("without a root that has %v left: got %q and %v, want a warning: %t", left, warning, err, warns)
		}
	}
}
