package simulation

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"runtime/pprof"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

var (
	searchFor = flag.Duration("simulate", 0, "run random schedules for this long, instead of a few fixed ones")
	onlySeed  = flag.Uint64("simulate.seed", 0, "repeat the schedule of this seed")
	fixed     = flag.Int("simulate.fixed", 0, "run the schedules of so many seeds, from 1")
	runLong   = flag.Bool("simulate.long", false, "also run the written schedules, which take too long for make test")
	shrinkFor = flag.Duration("simulate.shrink", time.Minute, "how long to try to shorten a schedule that fails")
	showLogs  = flag.Bool("simulate.log", false, "print the logs of members and agents with a failure")
	with      = flag.String("simulate.with", "", "skip the seeds whose schedule, as printed, lacks this text")
	profile   = flag.String("simulate.profile", "", "write a CPU profile of the last schedule to this file")
	folder    = flag.String("simulate.folder", "", "run the one plan in this folder; the search sets it")
)

// result is what one run of a plan found.
type result struct {
	Invariant, Failure string
	Stalled            string         // the goroutines that kept virtual time from passing
	Violations         []string       // of a run that continues after the first; see years.expect
	Round              int            // the last one that began, from 1
	Events             []string       // what happened, with its time
	Seen               map[string]int // what was exercised, and how often
}

// skipUnlessLong moves a test from "make test" to "make simulate". A shard runs the latter.
func skipUnlessLong(t *testing.T) {
	t.Helper()
	if !*runLong {
		t.Skip("make simulate runs it, with the flag -simulate.long")
	}
}

func TestSimulation(t *testing.T) {
	if *folder != "" {
		runPlan(t, *folder)
	}
	seed, least, rounds := uint64(0), 2, 2
	if *searchFor > 0 || *onlySeed > 0 {
		seed, least, rounds = rand.Uint64N(1<<48), 1, wholeSchedule
	} else if *fixed > 0 {
		least, rounds = *fixed, wholeSchedule
	}
	t.Logf("seeds from %d", cmp.Or(*onlySeed, seed+1))
	passed, stalled, skipped, seen := 0, 0, 0, map[string]int{}
	defer func() {
		summary := fmt.Sprintf("%d schedules passed, %d stalled", passed, stalled)
		for _, what := range slices.Sorted(maps.Keys(seen)) {
			summary += fmt.Sprintf("; %s: %d", what, seen[what])
		}
		t.Log(summary)
	}()
	for began := time.Now(); passed+stalled < least || passed == 0 || time.Since(began) < *searchFor; {
		seed = cmp.Or(*onlySeed, seed+1)
		p := newPlan(seed, rounds)
		if !strings.Contains(p.String(), *with) {
			if skipped++; skipped > 10_000 && passed == 0 {
				t.Fatalf("no schedule contains %q", *with)
			}
			continue
		}
		switch r := simulate(t, p); {
		case r.Failure != "":
			t.Fatal(report(t, p, r))
		case r.Stalled != "":
			t.Logf("seed %d stalled, and shows nothing:\n%s", seed, r.Stalled)
			if stalled++; stalled > passed+3 {
				t.Fatal("most schedules stall: a mutex is held while its owner waits for time to pass")
			}
		default:
			passed++
			for what, n := range r.Seen {
				seen[what] += n
			}
		}
	}
}

// report shortens a failed plan, and describes the shortest run that broke the same invariant.
func report(t *testing.T, p plan, first result) string {
	whole, last, began := p.steps(), first, time.Now()
	p.Rounds = p.Rounds[:first.Round]
	p = shrink(p, func(shorter plan) bool {
		r := simulate(t, shorter)
		if r.Invariant == first.Invariant {
			last = r
		}
		return r.Invariant == first.Invariant
	}, func() bool { return time.Since(began) < *shrinkFor })
	return fmt.Sprintf("seed %d: %s: %s\n\nShortened from %d steps to %d: %v\n\n%s\n%s\n\n"+
		"To repeat it: go test ./integration/simulation -run '^%s$' -simulate 1m -simulate.seed %[1]d -simulate.log",
		p.Seed, first.Invariant, first.Failure, whole, p.steps(), p, strings.Join(last.Events, "\n"), last.Failure,
		t.Name())
}

// simulate runs a plan in a process of its own. So the members that it has crashed need not end, and a panic or a
// stall is reported with its seed.
func simulate(t *testing.T, p plan) (r result) {
	t.Helper()
	// Crashes are simulated, so real syncs would only cost time. Agents also demand a tmpfs for their state.
	dir, err := os.MkdirTemp("/dev/shm", "countersign-simulation-")
	if err != nil {
		t.Skipf("the simulation needs /dev/shm: %v", err)
	}
	defer os.RemoveAll(dir)
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	raw, _ := json.Marshal(p)
	cmd := exec.CommandContext(t.Context(), self, "-test.run=^TestSimulation$", "-simulate.folder="+dir,
		fmt.Sprint("-simulate.log=", *showLogs), "-simulate.profile="+*profile)
	// A third of the time goes into handshakes, which are cheaper without ML-KEM.
	cmd.Env = []string{"GOMAXPROCS=1", "GOGC=400", "GODEBUG=tlsmlkem=0", "GORACE=halt_on_error=1"}
	cmd.Stdin = bytes.NewReader(raw)
	if out, err := cmd.CombinedOutput(); err != nil {
		return result{Invariant: "no crash", Failure: fmt.Sprintf("%v\n%.6000s", err, out), Round: len(p.Rounds)}
	}
	if raw, err = os.ReadFile(filepath.Join(dir, "result")); err == nil {
		err = json.Unmarshal(raw, &r)
	}
	if err != nil {
		t.Fatal(err)
	}
	return r
}

// epoch is when each run begins.
var epoch = time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC)

// runPlan runs the plan on standard input, and ends the process.
func runPlan(t *testing.T, dir string) {
	var p plan
	if err := json.NewDecoder(os.Stdin).Decode(&p); err != nil {
		t.Fatal(err)
	}
	if *profile != "" {
		f, err := os.Create(*profile)
		if err = errors.Join(err, pprof.StartCPUProfile(f)); err != nil {
			t.Fatal(err)
		}
	}
	exit := func(r result) {
		pprof.StopCPUProfile()
		raw, _ := json.Marshal(r)
		if err := os.WriteFile(filepath.Join(dir, "result"), raw, 0o600); err != nil {
			panic(err)
		}
		os.Exit(0)
	}
	var seconds atomic.Int64
	go func() { exit(result{Stalled: awaitStall(&seconds)}) }()
	synctest.Test(t, func(*testing.T) {
		time.Sleep(time.Until(epoch))
		w := newWorld(p, dir, exit)
		w.pulse = time.NewTicker(time.Second)
		go func() {
			for range w.pulse.C {
				seconds.Add(1)
			}
		}()
		w.run()
	})
}

var (
	busy        = regexp.MustCompile(`(?m)^goroutine \d+ \[(runn|syscall|preempted|GC ).*synctest bubble`)
	awaitsMutex = regexp.MustCompile(`(?m)^goroutine \d+ \[sync\.(RW)?Mutex.*synctest bubble.*\n(.+\n)+`)
)

// awaitStall runs on real time. Virtual time does not pass while a goroutine waits for a mutex, so it stops for good if
// the mutex's owner waits for a timer or the network. That is no fault of the product.
func awaitStall(seconds *atomic.Int64) string {
	for suspected := 0; ; {
		before := seconds.Load()
		if time.Sleep(time.Second); seconds.Load() != before {
			suspected = 0
			continue
		}
		stacks := make([]byte, 32<<20)
		stacks = stacks[:runtime.Stack(stacks, true)]
		if waiting := awaitsMutex.Find(stacks); waiting != nil && !busy.Match(stacks) {
			if suspected++; suspected == 5 { // a goroutine that helps the garbage collector leaves the bubble briefly
				return string(waiting)
			}
		}
	}
}
