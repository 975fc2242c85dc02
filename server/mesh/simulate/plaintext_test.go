package simulate

import (
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/callers"
)

func TestNextConnectionOfAPlaintextCaller(t *testing.T) {
	const from, to = "spiffe://example.org/worker", "spiffe://example.org/queue"
	rule := func(id string, from identity.Pattern, action identity.Action) []*identity.Intention {
		return []*identity.Intention{{ID: id, From: from, To: to, Action: action}}
	}
	wide := rule("wide", "spiffe://example.org/*", identity.Allow)
	traffic := []identity.Traffic{{Flow: identity.Flow{Peer: "shop/worker", To: to, Port: 80}, Count: 1}}
	known := []callers.Need{{Caller: "shop/worker", From: from, To: to, Port: 80}}
	unknown := []callers.Need{{Caller: "shop/worker", To: to, Port: 80}}
	type counts struct{ changes, unknown, missing int }
	for name, c := range map[string]struct {
		change Change
		needs  []callers.Need
		want   counts
	}{
		"the wide intention is deleted": {Change{wide, wide, nil}, known, counts{1, 0, 1}},
		"it was deleted before":         {Change{}, known, counts{0, 0, 1}},
		"an allow replaces it":          {Change{wide, wide, rule("a", from, identity.Allow)}, known, counts{}},
		"a deny replaces it":            {Change{wide, wide, rule("d", from, identity.Deny)}, known, counts{1, 0, 0}},
		"the caller's ID is unknown":    {Change{wide, wide, nil}, unknown, counts{0, 1, 0}},
		"the caller stays outside":      {Change{wide, wide, nil}, nil, counts{}},
	} {
		res, err := Run(t.Context(), c.change, traffic, c.needs, time.Now())
		if got := (counts{len(res.Changes), len(res.Unknown), len(res.Missing)}); err != nil || got != c.want {
			t.Errorf("%s: got %+v (error: %v), want %+v", name, res, err, c.want)
		}
	}
}
