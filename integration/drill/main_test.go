//go:build integration

// Package drill rehearses the manual's procedures on a packaged installation, while real applications use it.
// docs/dev/DRILL.md says how to run and extend it.
package drill

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
)

var (
	seedFlag   = flag.Uint64("seed", 32, "chooses the parts, the procedures, their order and who is away")
	roundsFlag = flag.Int("rounds", 4, "how many procedures a seed runs")
	forFlag    = flag.Duration("for", 0, "begin further seeds, each on a new installation, until this time has passed")
	commitFlag = flag.String("commit", "", "take the programs and the manual from this commit")
	partsFlag  = flag.String("parts", "", "instead of the seed's parts: none, all, or a list such as site,envoy")
	onlyFlag   = flag.String("only", "", "instead of the seed's rounds: a list such as restart,taint:site")
	plansFlag  = flag.Uint64("plans", 0, "only print the plans of this many seeds")
	holdFlag   = flag.Duration("hold", 0, "keep the machines for this long after a failure")
)

func TestMain(m *testing.M) {
	harness.Main(m, "apt:curl", "apt:iproute2", "apt:openssl", "apt:python3", "apt:systemd")
}

func TestDrill(t *testing.T) {
	harness.NeedRoot(t)
	harness.Slow(t)
	if *plansFlag > 0 {
		target := loadRelease(t, *commitFlag)
		for i := range *plansFlag {
			t.Log(newPlan(t, *seedFlag+i, target))
		}
		return
	}
	// An interrupt must not leave the namespaces and control groups behind.
	ctx, stop := signal.NotifyContext(t.Context(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	end := time.Now().Add(*forFlag)
	for seed := *seedFlag; seed == *seedFlag || time.Now().Before(end); seed++ {
		t.Run(fmt.Sprint("seed-", seed), func(t *testing.T) {
			target := loadRelease(t, *commitFlag)
			p := newPlan(t, seed, target)
			t.Logf("plan: %s", p)
			d := newDrill(ctx, t, p, target)
			defer d.reportFailure()
			d.install()
			for _, r := range p.rounds {
				d.play(r)
			}
		})
		if ctx.Err() != nil {
			return
		}
	}
}

// A plan is what a seed chooses before anything runs.
type plan struct {
	seed   uint64
	parts  []string
	rounds []round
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
	return fmt.Sprintf("-seed %d -parts %s -only %s", p.seed, chosen, strings.Join(rounds, ","))
}

func (p plan) has(part string) bool { return part == "" || slices.Contains(p.parts, part) }

func newPlan(t *testing.T, seed uint64, target *release) plan {
	random := rand.New(rand.NewPCG(seed, 0))
	p := plan{seed: seed, parts: chooseParts(t, random)}
	possible := slices.DeleteFunc(procedures(), func(c procedure) bool {
		return !p.has(c.part) || !target.says(c.needs)
	})
	if *onlyFlag != "" {
		for text := range strings.SplitSeq(*onlyFlag, ",") {
			p.rounds = append(p.rounds, p.parseRound(t, possible, text))
		}
	} else {
		order := random.Perm(len(possible))
		for i, n := range order[:min(max(*roundsFlag, 1), len(order))] {
			r := round{procedure: possible[n]}
			if i%2 == 1 {
				candidates := p.mayBeAway(r.procedure)
				r.away = candidates[random.IntN(len(candidates))]
			}
			p.rounds = append(p.rounds, r)
		}
	}
	// A later upgrade would leave the rounds before it to the last release.
	if i := slices.IndexFunc(p.rounds, func(r round) bool { return r.procedure.name == "upgrade" }); i > 0 {
		p.rounds[0], p.rounds[i] = p.rounds[i], p.rounds[0]
	}
	return p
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
		return !p.has(a.part) || slices.Contains(strings.Fields(c.present), a.name)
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
