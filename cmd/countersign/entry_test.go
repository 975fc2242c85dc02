package main

import (
	"encoding/json"
	"testing"
)

// TestUpdateKeepsDownstream checks that entry update sets --downstream, and that a later update leaves it set.
func TestUpdateKeepsDownstream(t *testing.T) {
	s := newSide(t, "example.org", "")
	entry := func(args ...string) (id string, downstream bool) {
		t.Helper()
		out, _ := s.run(0, "", append([]string{"entry"}, append(args, "-o", "json")...)...)
		var e struct {
			ID         string
			Downstream bool
		}
		if err := json.Unmarshal([]byte(out), &e); err != nil {
			t.Fatal(err)
		}
		return e.ID, e.Downstream
	}
	id, downstream := entry("create", "-s", "k8s:cluster:main", "-s", "k8s:ns:ca", "--id", "spiffe://example.org/site-b")
	if downstream {
		t.Error("a new entry is downstream")
	}
	for _, flag := range []string{"--downstream", "--hint=site b"} {
		if _, downstream := entry("update", id, flag); !downstream {
			t.Errorf("the entry is not downstream after %s", flag)
		}
	}
}
