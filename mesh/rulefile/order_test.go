package rulefile

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

// Wherever a run ends, it has opened nothing that is closed both before and after the file.
func TestNoStepOpensWhatStaysClosed(t *testing.T) {
	const name = "spiffe://example.org/db"
	random, now, accepted := rand.New(rand.NewPCG(1, 2)), time.Now(), 0
	rule := func(id int) *identity.Intention {
		return &identity.Intention{
			ID: fmt.Sprint(id), From: name, To: name, Shadow: random.IntN(8) == 0,
			Action: []identity.Action{identity.Allow, identity.Deny}[random.IntN(2)],
			Ports:  [][]uint16{nil, {1}, {2}, {3}, {1, 2}, {2, 3}, {1, 3}}[random.IntN(7)],
		}
	}
	open := func(rules []*identity.Intention) bool {
		d := intention.NewSet(rules).Decide(intention.Query{From: name, To: name, Port: 1}, now)
		return d.Verdict == intention.Allowed
	}
	for round := range 5000 {
		rules, file := []*identity.Intention{rule(0), rule(1), rule(2)}, &File{}
		if round%4 == 0 {
			rules[0].ExpiresAt = now
		}
		for _, id := range random.Perm(5)[:3] {
			if r := (Rule{*rule(id), "f"}); random.IntN(4) == 0 {
				file.Delete = append(file.Delete, r)
			} else {
				file.Rules = append(file.Rules, r)
			}
		}
		steps, _, err := file.Plan(rules, false, now)
		if err != nil || open(rules) {
			continue
		}
		accepted++
		random.Shuffle(len(steps), func(i, j int) { steps[i], steps[j] = steps[j], steps[i] })
		slices.SortStableFunc(steps, func(a, b Step) int { return a.Phase() - b.Phase() })
		opened := false
		for _, s := range steps {
			if rules = slices.DeleteFunc(rules, func(r *identity.Intention) bool { return r == s.Old }); s.New != nil {
				rules = append(rules, s.New)
			}
			opened = opened || open(rules)
		}
		if opened && !open(rules) {
			t.Fatalf("round %d: the port was open on the way to %s", round, file.json())
		}
	}
	if accepted < 1500 {
		t.Errorf("only %d files were accepted", accepted)
	}
}
