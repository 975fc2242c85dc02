package simulate

import (
	"cmp"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestPlainConnections(t *testing.T) {
	type flow = identity.Flow
	rules := func(text string) []*identity.Intention { // a deny is always for the whole trust domain
		text, wide := strings.CutPrefix(text, "wide ")
		list := ruleList(text)
		for _, r := range list {
			if r.Action == identity.Allow && !wide {
				r.To = "spiffe://example.org/countersign/outside/*"
			}
		}
		return list
	}
	for _, row := range []struct {
		before, after string
		flow          flow
		want          string
	}{
		{"", "allow", flow{Denied: true}, "allowed"},
		{"", "wide allow", flow{Denied: true}, "unchanged"},
		{"wide allow", "allow", flow{Denied: true}, "allowed"},
		{"", "deny", flow{Denied: true}, "unchanged"},
		{"", "allow", flow{ShadowDenied: true}, whyMode},
		{"", "allow", flow{}, "unchanged"}, // the annotation allows it
		{"", "deny", flow{}, whyMode},
		{"", "deny", flow{ShadowDenied: true}, whyMode}, // permissive egress allows it
		{"allow", "", flow{Port: 53, Rule: "allow"}, "unchanged"},
		{"allow", "", flow{Rule: "allow"}, whyAnnotation},
		{"deny", "", flow{Denied: true, Rule: "deny"}, whyAnnotation},
		{"", "allow GET /", flow{Denied: true}, "unchanged"},
		{"", "deny", flow{Peer: "legacy/db"}, whyService},
		{"", "deny", flow{Peer: identity.Folded}, whyService},
		{"", "deny", flow{Peer: "192.0.2.1"}, "unchanged"},
		{"", "deny", flow{Kind: identity.TrafficConnection, Peer: "shop/old"}, "unchanged"},
	} {
		f := row.flow
		f.Kind, f.To = cmp.Or(f.Kind, identity.TrafficOutside), web
		f.Peer, f.Port = cmp.Or(f.Peer, "db.legacy"), cmp.Or(f.Port, 5432)
		old := rules(row.before)
		res, err := Run(t.Context(), Change{old, old, rules(row.after)}, []identity.Traffic{{Flow: f}}, nil,
			time.Now())
		got := "unchanged"
		for _, found := range append(res.Changes, res.Unknown...) {
			got = cmp.Or(found.Why, found.After.Verdict)
		}
		if err != nil || got != row.want {
			t.Errorf("%+v: %s, %v", row, got, err)
		}
	}
}
