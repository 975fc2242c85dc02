package entryset

import (
	"testing"

	"countersign.io/countersign/identity"
)

// The fact index follows the entries as they are created, updated and deleted.
func TestFactIndex(t *testing.T) {
	s := New()
	add := func(id string, selectors ...string) { s.Add(1, &identity.Entry{ID: id, Selectors: sel(selectors...)}) }
	pod := sel("k8s:cluster:main", "k8s:ns:prod", "k8s:sa:web")
	if s.FactsMatter(pod) || len(s.Interests()) != 0 {
		t.Error("an empty state names facts")
	}
	add("plain", "k8s:cluster:main", "k8s:ns:prod")
	if s.FactsMatter(pod) || len(s.Interests()) != 0 {
		t.Error("an entry without facts names some")
	}
	add("a", "k8s:cluster:main", "k8s:ns:prod", "k8s:pod-label:app:web")
	add("b", "k8s:cluster:main", "k8s:ns:dev", "k8s:pod-label-key:app", "k8s:ns-label:env:x",
		"k8s:pod-owner:Job:j")
	add("c", "k8s:cluster:other", "k8s:pod-label:team:x")
	for _, tc := range []struct {
		sel  []identity.Selector
		want bool
	}{
		{pod, true}, {sel("k8s:cluster:main", "k8s:ns:dev"), true}, {sel("k8s:cluster:main", "k8s:ns:test"), false},
		{sel("k8s:cluster:other", "k8s:ns:test"), true}, {sel("k8s:cluster:third", "k8s:ns:prod"), false},
	} {
		if got := s.FactsMatter(tc.sel); got != tc.want {
			t.Errorf("%v: %t", tc.sel, got)
		}
	}
	if len(s.Match(nil, sel("k8s:cluster:main", "k8s:ns:prod"))) != 1 {
		t.Error("an entry matches without its label")
	}
	i := s.Interests()
	if m := i["main"]; len(i) != 2 || len(m.PodLabels) != 1 || m.PodLabels[0] != "app" ||
		len(m.NamespaceLabels) != 1 || !m.Owners {
		t.Errorf("interests %v", i)
	}
	s.Remove("b")
	add("b", "k8s:cluster:main", "k8s:ns:dev", "k8s:ns-label:env:x")
	s.Remove("a")
	if m := s.Interests()["main"]; len(m.PodLabels) != 0 || len(m.NamespaceLabels) != 1 || m.Owners ||
		s.FactsMatter(pod) {
		t.Errorf("interest %v", m)
	}
	s.Remove("b")
	s.Remove("c")
	if len(s.Interests()) != 0 || len(s.facts.possible.edges) != 0 || s.facts.possible.size != 0 {
		t.Error("an empty state names facts")
	}
}
