package node

import (
	"maps"
	"testing"

	"countersign.io/countersign/identity"
)

func TestSuperseded(t *testing.T) {
	db, web := []identity.Selector{"agent:x509-cn:db"}, []identity.Selector{"agent:x509-cn:web"}
	got := Superseded([]identity.Agent{
		{ID: "second", Selectors: db, Revision: 3},
		{ID: "third", Selectors: db, Revision: 4},
		{ID: "first", Selectors: db, Revision: 2},
		{ID: "another name", Selectors: web, Revision: 1},
		{ID: "a host name", Name: "db", Revision: 5},
		{ID: "the same host name", Name: "db", Revision: 6},
	})
	if want := map[string]bool{"first": true, "second": true}; !maps.Equal(got, want) {
		t.Errorf("got the superseded agents %v, want %v", got, want)
	}
}
