package failures

import (
	"fmt"
	"iter"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks"
)

func labelsAmong(entries ...*identity.Entry) Labels {
	return Labels{
		Entries: func() iter.Seq[*identity.Entry] { return slices.Values(entries) },
		Agents: func() []identity.Agent {
			return []identity.Agent{
				{Selectors: []identity.Selector{"agent:label:role:web", "agent:label:zone:a"}},
				{Selectors: []identity.Selector{"agent:label:role:db", "agent:label:zone:b"}},
			}
		},
	}
}

func TestEntriesWithLabelsOfNoAgent(t *testing.T) {
	for selectors, want := range map[string]int{
		"agent:label:role:web unix:uid:1":         0,
		"agent:label:role:web agent:label:zone:a": 0,
		"unix:uid:1": 0,
		"agent:id:" + testAgent + " agent:label:a:b": 0,
		"agent:label:role:wbe unix:uid:1":            1,
		"agent:label:role:web agent:label:zone:b":    1,
	} {
		sel, err := identity.ParseSelectors(strings.Fields(selectors))
		if err != nil {
			t.Fatal(err)
		}
		got := notices(t.Context(), t, labelsAmong(&identity.Entry{ID: "e", Selectors: sel}).Examine)
		if len(got) != want {
			t.Errorf("%s: found %v, want %d notices", selectors, got, want)
		}
	}

	x := checks.Report{Now: time.Now()}
	expired := &identity.Entry{Selectors: []identity.Selector{"agent:label:a:b"}, ExpiresAt: x.Now.Add(-time.Hour)}
	labelsAmong(expired).Examine(t.Context(), &x)
	if len(x.Findings) != 0 {
		t.Errorf("found %v for an expired entry, want nothing", x.Findings)
	}
}

func TestManyEntriesWithoutAnAgent(t *testing.T) {
	entry := func(team string, n int) *identity.Entry {
		return &identity.Entry{
			ID: fmt.Sprint(team, n), SPIFFEID: "spiffe://example.org/" + team + "/web",
			Selectors: []identity.Selector{identity.Selector("agent:label:team:" + team)},
		}
	}
	entries := []*identity.Entry{entry("shop", 0)}
	for i := range 2 * checks.MaxFindings {
		entries = append(entries, entry("bank", i))
	}
	examine := labelsAmong(entries...).Examine

	all := notices(t.Context(), t, examine)
	if want := fmt.Sprint(len(entries)-maxListed, " more entries"); !strings.HasPrefix(all[len(all)-1].What, want) {
		t.Errorf("the last notice is %v, want %q", all[len(all)-1], want)
	}

	shop := scope.Set{{IDs: []identity.Pattern{"spiffe://example.org/shop/*"}, Selectors: entries[0].Selectors}}
	if own := notices(scope.With(t.Context(), shop), t, examine); len(own) != 1 || own[0].Where != "entry shop0" {
		t.Errorf("the team got %v, want only its entry", own)
	}
}
