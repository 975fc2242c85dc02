//go:build integration

package drill

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
)

// A plan is what a seed chooses before anything runs.
type plan struct {
	seed      uint64
	parts     []string
	rotations int // that the installation goes through before the first round
	rounds    []round
}

// A round is one procedure, and the party that is away meanwhile, if any.
type round struct {
	procedure procedure
	away      party
}

func (r round) String() string { return strings.TrimSuffix(r.procedure.name+":"+r.away.name, ":") }

// String returns the flags that repeat the plan, also after the tables have changed.
func (p plan) String() string {
	var rounds []string
	for _, r := range p.rounds {
		rounds = append(rounds, r.String())
	}
	chosen := strings.Join(p.parts, ",")
	if chosen == "" {
		chosen = "none"
	}
	return fmt.Sprintf("-seed %d -aged %d -parts %s -only %s", p.seed, p.rotations, chosen, strings.Join(rounds, ","))
}

func (p plan) has(part string) bool { return part == "" || slices.Contains(p.parts, part) }

func isUpgrade(c procedure) bool { return c.name == "upgrade" }

// beginsWithLastRelease reports whether the plan has an upgrade.
func (p plan) beginsWithLastRelease() bool {
	return slices.ContainsFunc(p.rounds, func(r round) bool { return isUpgrade(r.procedure) })
}

func newPlan(t *testing.T, seed uint64) plan {
	random := rand.New(rand.NewPCG(seed, 0))
	p := plan{seed: seed, parts: chooseParts(t, random), rotations: max(*agedFlag, 0)}
	if *agedFlag < 0 && seed%2 == 1 {
		p.rotations = pinRotations
	}
	possible := procedures()
	if *ledgerFlag != "" && *partsFlag == "" {
		if due := readLedger(t).due(random, possible); len(due) > 0 && !p.has(due[0].part) {
			p.parts = append(p.parts, due[0].part)
		}
	}
	possible = slices.DeleteFunc(possible, func(c procedure) bool { return !p.has(c.part) })
	switch {
	case *onlyFlag != "":
		for text := range strings.SplitSeq(*onlyFlag, ",") {
			p.rounds = append(p.rounds, p.parseRound(t, possible, text))
		}
	case *ledgerFlag != "":
		p.rounds = p.sendAway(random, readLedger(t).choose(random, possible))
	default:
		random.Shuffle(len(possible), func(i, j int) { possible[i], possible[j] = possible[j], possible[i] })
		p.rounds = p.sendAway(random, possible[:min(max(*roundsFlag, 1), len(possible))])
	}
	// The rounds before an upgrade run on the last release, whose faults must not count.
	i := slices.IndexFunc(p.rounds, func(r round) bool { return isUpgrade(r.procedure) })
	if i > 1 || (i == 1 && !p.rounds[0].procedure.opener) {
		p.rounds[0], p.rounds[i] = p.rounds[i], p.rounds[0]
	}
	return p
}

// sendAway makes rounds, and chooses a party for every second one. That is mostly one whom the procedure concerns,
// since there are too many pairs to try them all.
func (p plan) sendAway(random *rand.Rand, chosen []procedure) (rounds []round) {
	for i, c := range chosen {
		r := round{procedure: c}
		if i%2 == 1 {
			candidates := p.mayBeAway(c)
			concerned := slices.DeleteFunc(p.mayBeAway(c), func(a party) bool { return !lists(c.concerns, a.name) })
			if len(concerned) > 0 && random.IntN(4) > 0 {
				candidates = concerned
			}
			r.away = candidates[random.IntN(len(candidates))]
		}
		rounds = append(rounds, r)
	}
	return rounds
}

func chooseParts(t *testing.T, random *rand.Rand) []string {
	var all, drawn []string
	for _, p := range parts() {
		all = append(all, p.name)
		if random.IntN(2) == 0 {
			drawn = append(drawn, p.name)
		}
	}
	switch *partsFlag {
	case "":
		return drawn
	case "all":
		return all
	case "none":
		return nil
	}
	named := strings.Split(*partsFlag, ",")
	for _, name := range named {
		if !slices.Contains(all, name) {
			t.Fatalf("-parts: there is no part %q; the parts are %v", name, all)
		}
	}
	return named
}

func (p plan) mayBeAway(c procedure) []party {
	return slices.DeleteFunc(parties(), func(a party) bool {
		return !p.has(a.part) || lists(c.present, a.name) || (a.name == "volume" && lists(c.present, "member"))
	})
}

func (p plan) parseRound(t *testing.T, possible []procedure, text string) round {
	var all []round
	for _, c := range possible {
		for _, a := range append([]party{{}}, p.mayBeAway(c)...) {
			all = append(all, round{c, a})
		}
	}
	i := slices.IndexFunc(all, func(r round) bool { return r.String() == text })
	if i < 0 {
		t.Fatalf("-only: there is no round %q; with these parts and this manual, the rounds are %v", text, all)
	}
	return all[i]
}
