package authority

import (
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
)

// withAgentOfKind makes the cluster know one agent.
func (s *site) withAgentOfKind(kind string) {
	a := s.Node("a")
	a.Kind = kind
	s.withHolders().Agents = func() []identity.Agent { return []identity.Agent{a} }
}

func TestNewCompanyRootAnnouncesItsPin(t *testing.T) {
	for kind, urgent := range map[string]string{node.KindX509Pop: checks.Warning, node.KindJoin: checks.Notice} {
		s := newSite(t)
		s.withAgentOfKind(kind)
		first := s.Active(x509Kind)
		s.up.Rotate(t)
		want := func(when, severity string, switched bool) {
			t.Helper()
			got, gotSwitched := s.findings(severity), s.Active(x509Kind).ID != first.ID
			if !strings.Contains(got, pinOf(s.up.Root.Raw)) || gotSwitched != switched {
				t.Errorf("%s, %s: got %q and switched = %t, want a %s with the new pin and %t",
					kind, when, got, gotSwitched, severity, switched)
			}
		}
		s.companyReports(s.root.Raw, s.up.Root.Raw)
		want("with both roots", checks.Notice, false)
		s.Now = halfLife(&first)
		s.run(time.Minute)
		want("after the renewal", urgent, false)
		s.Now = s.Now.Add(10 * time.Minute)
		s.run(10 * time.Second)
		want("after the switch", urgent, true)
		s.Now = s.Now.Add(strandedWarning)
		want("a day later", checks.Notice, true)
	}
}

func TestRotationPrintsThePinOnlyIfItChanges(t *testing.T) {
	for _, changes := range []bool{false, true} {
		s := newSite(t)
		if changes {
			s.up.Rotate(t)
		}
		s.companyReports(s.up.Root.Raw)
		ctx, trust := s.operator()
		for _, dry := range []bool{true, false} {
			res, err := trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "x509", DryRun: dry})
			s.State.Must(err)
			if got := strings.Contains(res.String(), pinOf(s.up.Root.Raw)); got != changes {
				t.Errorf("dry run %t: the answer has the pin = %t, want %t", dry, got, changes)
			}
		}
	}
}
