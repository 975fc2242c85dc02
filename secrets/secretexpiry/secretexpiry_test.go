package secretexpiry

import (
	"fmt"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

type countingState struct {
	State
	policies  *secret.Policies
	decisions int
}

func (s *countingState) SecretPolicies() []secret.Policy { return s.policies.All() }

func (s *countingState) DecideSecret(ids []string, name string, c secret.Capability) secret.Decision {
	s.decisions++
	return s.policies.Decide(ids, name, c)
}

func TestSecretsUnderTheSamePoliciesShareDecisions(t *testing.T) {
	const home, allows = "spiffe://example.org", 20
	read := []secret.Capability{secret.Read}
	policies := []secret.Policy{
		{Prefix: "shop/old/", ID: home + "/*", Can: read, Deny: true},
		{Prefix: "shop/new/7", ID: home + "/*", Can: read, Deny: true},
	}
	for i := range allows {
		id := identity.Pattern(fmt.Sprint(home, "/web", i))
		policies = append(policies, secret.Policy{Prefix: "shop/", ID: id, Can: read})
	}
	state := &countingState{policies: secret.NewPolicies(policies...)}
	r := newReaders(state, spiffeid.RequireTrustDomainFromString(home))
	for i := range 100 {
		for prefix, want := range map[string]bool{"shop/old/": false, "shop/new/": i != 7, "bank/": false} {
			if got := r.exist(fmt.Sprint(prefix, i)); got != want {
				t.Errorf("%s%d has a reader: got %v, want %v", prefix, i, got, want)
			}
		}
	}
	if limit := 2*allows + 1; state.decisions > limit {
		t.Errorf("got %d decisions, want at most %d", state.decisions, limit)
	}
}
