package revocations

import (
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/authn/scope"
)

func TestScopedReportNamesNothingOutside(t *testing.T) {
	f := &findings{
		record:  &revocation.Record{ID: "spiffe://example.org/shop"},
		history: &history{seen: true},
		enforcers: livesvids.Enforcers{Behind: []livesvids.Laggard{
			{Name: "private-agent"}, {Name: "a-proxy", Agent: "private-agent"}, {Name: "private-sidecar"},
			{Name: "shop-agent"}, {Name: "spiffe://example.org/shop", Agent: "shop-agent"},
			{Name: "spiffe://example.org/private-id", Agent: "shop-agent"},
		}},
		downstreams: []rollout.Status{{Holder: rollout.Holder{Name: "private-cluster"}}},
		outsiders:   []rollout.Status{{Holder: rollout.Holder{Name: "private-partner"}}},
		exposed:     exposure{secrets: []string{"private-key", "shop/key"}},
		sameKey:     []string{"private-id"},
	}
	if got := fmt.Sprint(f.toWire(), f.warnings()); strings.Count(got, "private-") != 8 {
		t.Errorf("the whole report is %s, want all 8 private names", got)
	}
	find := func(id string) (*identity.Agent, bool) {
		team, isAgent := strings.CutSuffix(id, "-agent")
		return &identity.Agent{Selectors: []identity.Selector{identity.Selector("agent:label:team:" + team)}}, isAgent
	}
	f.restrictTo(scope.Set{{
		IDs: []identity.Pattern{"spiffe://example.org/shop"}, Secrets: []string{"shop/"},
		Selectors: []identity.Selector{"agent:label:team:shop"},
	}}, find)
	if len(f.enforcers.Behind) != 2 {
		t.Errorf("the team is told of %v, want its own agent and its own proxy there", f.enforcers.Behind)
	}
	got := fmt.Sprint(f.toWire(), f.warnings())
	for _, want := range []string{"shop/key", "1 of 1", "other IDs", "1 secret outside your scopes"} {
		if !strings.Contains(got, want) || strings.Contains(got, "private-") {
			t.Errorf("the scoped report is %s, want %q and no private name", got, want)
		}
	}
}

// A repetition with the same timeout would end in the same way, and no timeout brings back missing records.
func TestAdviceAfterAnIncompleteSearchForSiblings(t *testing.T) {
	for _, missed := range []bool{true, false} {
		f := &findings{record: &revocation.Record{ID: web}, history: &history{seen: true}, sameKeyMissed: missed}
		said := strings.Join(f.warnings(), "\n")
		for _, advice := range []string{"a longer --timeout", "docs/reference/revocation.md"} {
			if strings.Contains(said, advice) != missed {
				t.Errorf("warnings = %q, want %q in them: %t", said, advice, missed)
			}
		}
	}
}
