package scopes

import (
	"slices"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func TestHoldersStayWithinTheScope(t *testing.T) {
	s := &Service{}
	s.cfg.TrustDomain = spiffeid.RequireTrustDomainFromString("example.org")
	d, err := s.describeIdentity(shop, &adminv1.DescribeIdentityRequest{Id: ours},
		func(*adminv1.DescribeIdentityRequest) (*description, error) {
			return &description{Holders: []*adminv1.IdentityHolder{
				{Agent: "a", AgentName: "n1", Selectors: []string{"agent:id:a", "k8s:ns:shop"}},
				{Agent: "a", AgentName: "n1", Selectors: []string{"agent:id:a", "k8s:ns:pay"}},
			}}, nil
		})
	if err != nil {
		t.Fatal(err)
	}
	for i, want := range [][]string{{"k8s:ns:shop"}, nil} {
		if h := d.Holders[i]; h.Agent != "" || h.AgentName != "" || !slices.Equal(h.Selectors, want) {
			t.Errorf("holder %d is %v, want no agent and the selectors %q", i, h, want)
		}
	}
}
