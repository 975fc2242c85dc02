package intention

import (
	"math/rand/v2"
	"reflect"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestIntersect(t *testing.T) {
	type rule = identity.Intention
	const all = "spiffe://a.org/*"
	paths := func(all ...string) (matches []identity.HTTPMatch) {
		for _, path := range all {
			matches = append(matches, identity.HTTPMatch{Path: path})
		}
		return matches
	}
	later := now.Add(time.Hour)

	for name, c := range map[string]struct{ a, b, want *rule }{
		"patterns":            {&rule{From: all, To: db}, &rule{From: web, To: all}, &rule{From: web, To: db}},
		"other callers":       {&rule{From: web, To: all}, &rule{From: db, To: all}, nil},
		"other destinations":  {&rule{From: all, To: web}, &rule{From: all, To: db}, nil},
		"some ports":          {&rule{Ports: []uint16{1, 2}}, &rule{Ports: []uint16{2, 3}}, &rule{Ports: []uint16{2}}},
		"all ports":           {&rule{}, &rule{Ports: []uint16{2}}, &rule{Ports: []uint16{2}}},
		"other ports":         {&rule{Ports: []uint16{1}}, &rule{Ports: []uint16{2}}, nil},
		"some requests":       {&rule{HTTP: paths("/*")}, &rule{HTTP: paths("/b")}, &rule{HTTP: paths("/b")}},
		"other requests":      {&rule{HTTP: paths("/a")}, &rule{HTTP: paths("/b")}, nil},
		"one expires":         {&rule{}, &rule{ExpiresAt: now}, &rule{ExpiresAt: now}},
		"one expires earlier": {&rule{ExpiresAt: later}, &rule{ExpiresAt: now}, &rule{ExpiresAt: now}},
	} {
		for _, got := range []*rule{Intersect(c.a, c.b), Intersect(c.b, c.a)} {
			if !reflect.DeepEqual(got, c.want) {
				t.Errorf("%s: got %+v, want %+v", name, got, c.want)
			}
		}
	}
}

func TestIntersectionMatchesNoMoreThanEitherRule(t *testing.T) {
	found := 0
	for seed := range uint64(100) {
		rules := randomRules(rand.New(rand.NewPCG(seed, 0)), "/a/b")
		for i := 1; i < len(rules); i++ {
			a, b := rules[i-1], rules[i]
			both := Intersect(a, b)
			if both == nil {
				if Covers(a, b) {
					t.Fatalf("seed %d: %+v covers %+v, but they have nothing in common", seed, a, b)
				}
				continue
			}

			found++
			if !Covers(a, both) || !Covers(b, both) || !LastsAsLong(a, both) || !LastsAsLong(b, both) {
				t.Fatalf("seed %d: %+v goes beyond %+v or %+v", seed, both, a, b)
			}
			if Covers(a, b) && !Covers(both, b) {
				t.Fatalf("seed %d: %+v lacks calls of %+v, which %+v covers", seed, both, b, a)
			}
		}
	}
	if found < 100 {
		t.Errorf("got %d pairs with something in common, want at least 100", found)
	}
}
