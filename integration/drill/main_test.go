//go:build integration

// Package drill rehearses the manual's procedures on a packaged installation, while real applications use it.
// docs/dev/DRILL.md says how to run and extend it.
package drill

import (
	"flag"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
)

var (
	seedFlag   = flag.Uint64("seed", 32, "chooses the parts, the procedures, their order and who is away")
	roundsFlag = flag.Int("rounds", 4, "how many procedures a seed runs")
	forFlag    = flag.Duration("for", 0, "begin further rounds and seeds until this time has passed")
	commitFlag = flag.String("commit", "", "take the programs and the manual from this commit after the last release")
	partsFlag  = flag.String("parts", "", "instead of the seed's parts: none, all, or a list such as site,envoy")
	onlyFlag   = flag.String("only", "", "instead of the seed's rounds: a list such as restart,taint:site")
	agedFlag   = flag.Int("aged", -1, "rotations before the first round; by default three for odd seeds, else none")
	plansFlag  = flag.Uint64("plans", 0, "only print the plans of this many seeds")
	ledgerFlag = flag.String("ledger", "", "record the rounds at this absolute path, and plan those that it lacks")
	timesFlag  = flag.Int("times", 3, "with -ledger: after how many different procedures each one must have passed")
	idleFlag   = flag.Bool("idle", false, "the host is otherwise idle, so excuse no finding of check as a stall")
	holdFlag   = flag.Duration("hold", 0, "keep the machines for this long after a failure")
)

func TestMain(m *testing.M) {
	flag.Parse()
	builds := []harness.Build{harness.Deb(*commitFlag), harness.Deb(harness.LastCommit)}
	harness.MainWith(m, builds, "apt:curl", "apt:iproute2", "apt:openssl", "apt:python3", "apt:systemd")
}

func TestDrill(t *testing.T) {
	harness.NeedRoot(t)
	harness.Slow(t)
	if *ledgerFlag != "" {
		defer func() { t.Logf("passed so far:\n%s", readLedger(t)) }()
	}
	if *plansFlag > 0 {
		for i := range *plansFlag {
			t.Log(newPlan(t, *seedFlag+i))
		}
		return
	}
	// An interrupt must not leave the namespaces and control groups behind.
	ctx, stop := signal.NotifyContext(t.Context(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	end := time.Now().Add(*forFlag)
	for seed := *seedFlag; seed == *seedFlag || time.Now().Before(end); seed++ {
		p := newPlan(t, seed)
		if len(p.rounds) == 0 {
			t.Log("the ledger lacks no run that these parts allow")
			return
		}
		t.Run(fmt.Sprint("seed-", seed), func(t *testing.T) {
			t.Logf("plan: %s", p)
			d := newDrill(ctx, t, p, loadRelease(t, *commitFlag))
			defer d.reportFailure()
			d.install()
			if p.rotations > 0 {
				d.age()
			}
			for _, r := range p.rounds {
				if *forFlag > 0 && time.Now().After(end) {
					return
				}
				d.play(r)
			}
		})
		if ctx.Err() != nil {
			return
		}
	}
}
