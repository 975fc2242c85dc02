package federations

import (
	"fmt"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/store/storetest"
)

func TestOwnBundleTooLargeForPartners(t *testing.T) {
	b := &identity.Bundle{JWT: map[string][]byte{}}
	for i := range identity.MaxFederatedJWT + 1 {
		b.JWT[fmt.Sprint(i)] = nil
		var x checks.Report
		examineOwnBundle(&x, b)
		if (len(x.Findings) == 1) != (i == identity.MaxFederatedJWT) {
			t.Errorf("with %d keys: %v", len(b.JWT), x.Findings)
		}
	}
}

// leaderless has one partner, whose bundle is held.
type leaderless struct {
	*storetest.State
	Cluster
	Refresher
	held *identity.Bundle
}

func (leaderless) Members() []peers.MemberStatus       { return nil }
func (leaderless) Authorities() []identity.Authority   { return nil }
func (leaderless) Bundle() *identity.Bundle            { return &identity.Bundle{} }
func (l leaderless) Federated(string) *identity.Bundle { return l.held }

func (leaderless) Federations() []identity.Federation {
	return []identity.Federation{{TrustDomain: "other.org"}}
}

func TestChangeOfLeaderIsOnlyANotice(t *testing.T) {
	for want, held := range map[string]*identity.Bundle{"[notice]": {}, "[notice error]": nil} {
		l := leaderless{held: held}
		s := Service{Config{State: l, Cluster: l, Federation: Settings{Refresher: l}}}
		var x checks.Report
		s.ExamineEndpoints(t.Context(), &x)
		var got []string
		for _, f := range x.Findings {
			got = append(got, f.Severity)
		}
		if fmt.Sprint(got) != want {
			t.Errorf("got %v, want %s", x.Findings, want)
		}
	}
}
