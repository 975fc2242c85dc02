package scopes

import (
	"fmt"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
)

func TestIndexMissesNoOverlap(t *testing.T) {
	var all []identity.Scope
	for _, id := range []identity.Pattern{"*", "spiffe://x/*", "spiffe://x/a/*", "spiffe://x/a", "spiffe://x/a/b"} {
		all = append(all, identity.Scope{IDs: []identity.Pattern{id}})
	}
	for _, name := range []string{secret.Root, "a/", "a", "a/b", "ab/"} {
		all = append(all, identity.Scope{Secrets: []string{name}})
	}
	for _, name := range []string{"*.x.org", "x.org", "a.x.org", "*.a.x.org"} {
		all = append(all, identity.Scope{DNSNames: []string{name}})
	}
	for _, sel := range [][]identity.Selector{
		{"k8s:ns:a"}, {"k8s:ns:a", "k8s:sa:b"}, {"k8s:ns:c", "k8s:sa:b"},
		{"k8s:ns:c", identity.Or, "k8s:ns:d"}, {"k8s:ns:d", identity.Or, "k8s:ns:e"},
	} {
		all = append(all, identity.Scope{Selectors: sel})
	}
	index := indexOverlaps(all)
	for _, s := range all {
		s.Name = "new"
		var want []identity.Scope
		for _, other := range all {
			if scope.Overlap(&s, &other) != "" {
				want = append(want, other)
			}
		}
		if got := index.overlapping(&s); fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("%v overlaps %v, want %v", s, got, want)
		}
	}
}
