package nodenames

import (
	"iter"
	"maps"
	"slices"
	"testing"

	"countersign.io/countersign/identity"
)

type agents map[string]*identity.Agent

func (s agents) Agent(id string) (*identity.Agent, bool) { return s[id], s[id] != nil }
func (s agents) AllAgents() iter.Seq[*identity.Agent]    { return maps.Values(s) }

func TestIndex(t *testing.T) {
	state := agents{}
	for id, name := range map[string]string{"a": "web-1", "b": "twin", "c": "twin", "d": ""} {
		state["spiffe://x/"+id] = &identity.Agent{ID: "spiffe://x/" + id, Name: name}
	}
	x := New(state)
	got := x.In(`{"id":"spiffe://x/a","on":["spiffe://x/b","spiffe://x/d","spiffe://x/e"]}`)
	if !maps.Equal(got, map[string]string{"spiffe://x/a": "web-1"}) {
		t.Errorf("want only the unique name, got %v", got)
	}
	for name, want := range map[string][]string{
		"twin": {"spiffe://x/b", "spiffe://x/c"}, "web": nil, "": nil, "a+b@example.org": {"a_b_at_example.org"},
	} {
		if got := slices.Sorted(slices.Values(x.Aliases(name))); !slices.Equal(got, want) {
			t.Errorf("%q: got %q, want %q", name, got, want)
		}
	}
}

func TestRenewedCertificateKeepsTheName(t *testing.T) {
	state := agents{}
	for _, id := range []string{"spiffe://x/old", "spiffe://x/new"} {
		state[id] = &identity.Agent{ID: id, Selectors: []identity.Selector{"agent:x509-cn:db-1"}}
	}
	if got := New(state).In("spiffe://x/new"); got["spiffe://x/new"] != "db-1" {
		t.Errorf("got the names %v, want db-1", got)
	}
	state["spiffe://x/other"] = &identity.Agent{ID: "spiffe://x/other", Name: "db-1"}
	if got := New(state).In("spiffe://x/new", "spiffe://x/other"); len(got) > 0 {
		t.Errorf("got the names %v, want none while an agent without that certificate claims the name", got)
	}
}

func TestAgentIsFoundByItsOwnNameAndItsNode(t *testing.T) {
	x := New(agents{"spiffe://x/a": {ID: "spiffe://x/a", Name: "web-1", KubeNode: "node-7"}})
	for name, want := range map[string]int{"web-1": 1, "node-7": 1, "web-2": 0} {
		if got := x.Aliases(name); len(got) != want {
			t.Errorf("%s stands for %q, want %d agents", name, got, want)
		}
	}
}
