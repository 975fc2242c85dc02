package scope

import (
	"errors"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

// teamWith keeps the order of the selectors.
func teamWith(text string) *identity.Scope {
	s := team("shop")
	s.Selectors = nil
	for word := range strings.FieldsSeq(text) {
		s.Selectors = append(s.Selectors, identity.Selector(word))
	}
	return s
}

func TestNormalizeAlternatives(t *testing.T) {
	for given, want := range map[string]string{
		"k8s:sa:a k8s:ns:b or k8s:ns:a": "k8s:ns:a or k8s:ns:b k8s:sa:a",
		"k8s:ns:a or k8s:ns:a":          "k8s:ns:a",
	} {
		if s, err := Normalize(domain, *teamWith(given)); err != nil || list(s.Selectors) != want {
			t.Errorf("%s becomes %s (%v), want %s", given, s.Selectors, err, want)
		}
	}
	for given, why := range map[string]string{
		"or": "is empty", "or k8s:ns:a": "is empty", "k8s:ns:a or": "is empty", "k8s:ns:a or or k8s:ns:b": "is empty",
		"k8s:ns:a or unix:uid:1": "on every node",
	} {
		_, err := Normalize(domain, *teamWith(given))
		if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), why) {
			t.Errorf("%s: got %v, want an error with %q", given, err, why)
		}
	}
}

func TestEntryLiesWithinOneAlternative(t *testing.T) {
	set := Set{teamWith("agent:label:team:shop unix:uid:1 or k8s:cluster:main k8s:ns:shop")}
	for sel, want := range map[string]bool{
		"agent:label:team:shop unix:uid:1":        true,
		"k8s:cluster:main k8s:ns:shop k8s:sa:web": true,
		"agent:label:team:shop k8s:ns:shop":       false,
		"k8s:cluster:main unix:uid:1":             false,
		"or":                                      false,
	} {
		e := entry(sel, "/ns/shop/web")
		if err := set.CheckChange(nil, e, Defaults{}); (err == nil) != want {
			t.Errorf("an entry with %s: got %v, want allowed = %t", sel, err, want)
		}
		if got := len(NewIndex(set).WithWorkload(e.Selectors)) > 0; got != want {
			t.Errorf("the index finds the scope for %s: %t, want %t", sel, got, want)
		}
	}
}

func TestAgentNeedsAWholeAlternative(t *testing.T) {
	set := Set{teamWith("agent:label:team:shop or agent:label:team:all unix:uid:1 or k8s:ns:shop")}
	for sel, want := range map[string]bool{
		"agent:id:a agent:label:team:shop": true,
		"agent:label:team:all unix:uid:1":  false,
		"agent:id:a k8s:ns:shop":           false,
	} {
		if got := set.HasAgent(selectors(sel)); got != want {
			t.Errorf("HasAgent(%s) = %t, want %t", sel, got, want)
		}
	}
}

func TestRemedyKeepsTheOtherAlternatives(t *testing.T) {
	d := Defaults{TrustDomain: domain, Clusters: []identity.KubeCluster{
		{Name: "main", DefaultID: identity.DefaultKubeID}, {Name: "edge", DefaultID: "/edge/{k8s:ns}"},
	}}
	const want = "--selector agent:label:team:shop --selector or --selector k8s:ns:shop --selector k8s:cluster:main`"
	if got := DefaultsRemedy(teamWith("agent:label:team:shop or k8s:ns:shop"), nil, d); !strings.Contains(got, want) {
		t.Errorf("the remedy is %q, want a command with %q", got, want)
	}
}
