package raft_test

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/testing/simnet"
	"countersign.io/countersign/raft"
)

// The simulation runs whole clusters on virtual time, under random faults. DESIGN.md says what it checks.

var (
	searchFor = flag.Duration("simulate", 0, "run random schedules for this long, instead of a few fixed ones")
	onlySeed  = flag.Uint64("simulate.seed", 0, "repeat the schedule of this seed")
	showLogs  = flag.Bool("simulate.log", false, "print the members' logs with a failure")

	trustDomain = spiffeid.RequireTrustDomainFromString("example.org")
)

func TestSimulation(t *testing.T) {
	t.Parallel()
	seed, runs, seen := uint64(0), 0, map[string]int{}
	if *searchFor > 0 {
		seed = rand.Uint64N(1 << 48)
	}
	defer func() {
		summary := fmt.Sprint(runs, " schedules passed")
		for _, what := range slices.Sorted(maps.Keys(seen)) {
			summary += fmt.Sprintf("; %s: %d", what, seen[what])
		}
		t.Log(summary)
	}()
	for began := time.Now(); runs < 5 || time.Since(began) < *searchFor; runs++ {
		seed = cmp.Or(*onlySeed, seed+1)
		for what, n := range simulate(t, newPlan(seed), (*world).followPlan) {
			seen[what] += n
		}
	}
}

// plan is all that a seed decides. The order in which goroutines run, and the library's random timeouts, still differ
// from run to run.
type plan struct {
	seed                            uint64
	members                         int
	latency, diskLatency            time.Duration
	snapshotThreshold, trailingLogs uint64
	clientPause                     time.Duration
	rounds                          [][]step
}

// step is one fault of a round.
type step struct {
	fault
	at, lasts     time.Duration
	victim, other int // see world.choose
	size          float64
}

const (
	roundTime = 8 * time.Second
	// recoveryTime covers the longest timeouts that faults leave behind: stalled writes that a member remembers for
	// 30 s, and elections that take 8 s each.
	recoveryTime = time.Minute

	theLeader     = -1
	theLastVictim = -2
)

func oneOf[T any](r *rand.Rand, choices ...T) T { return choices[r.IntN(len(choices))] }

func newPlan(seed uint64) plan {
	const ms = time.Millisecond
	r := rand.New(rand.NewPCG(seed, 0))
	p := plan{
		seed: seed, members: oneOf(r, 3, 3, 5),
		latency: oneOf(r, ms/4, 2*ms, 20*ms), diskLatency: oneOf(r, ms, 5*ms, 30*ms),
		snapshotThreshold: oneOf[uint64](r, 4, 32, 8192), trailingLogs: oneOf[uint64](r, 1, 8, 10240),
		clientPause: oneOf(r, 200*ms, 600*ms, 2000*ms),
	}
	// Each seed uses a few kinds of faults, so that they meet each other often (swarm testing).
	kinds := r.Perm(len(faults))[:3+r.IntN(8)]
	for range 2 {
		var round []step
		for at := time.Duration(0); at < roundTime; at += scale(oneOf(r, 50*ms, 1000*ms, 4000*ms), r.Float64()) {
			round = append(round, step{
				fault: faults[oneOf(r, kinds...)], at: at,
				lasts:  scale(oneOf(r, 1000*ms, 4000*ms, 16000*ms), r.Float64()),
				victim: oneOf(r, theLeader, theLastVictim, r.IntN(420)), other: r.IntN(420), size: r.Float64(),
			})
		}
		p.rounds = append(p.rounds, round)
	}
	return p
}

// simulate forms a cluster, runs the scheduler, and checks the history. It returns what was exercised.
func simulate(t *testing.T, p plan, scheduler func(*world)) map[string]int {
	t.Helper()
	// Crashes are simulated, so real syncs would only cost time.
	dir, err := os.MkdirTemp("/dev/shm", "countersign-simulation-")
	if err != nil {
		dir = t.TempDir()
	}
	defer func() { _ = os.RemoveAll(dir) }()
	h := &history{seen: map[string]int{}, commands: map[uint64]command{}, states: map[uint64][32]byte{}}
	onVirtualTime(t, func() {
		ctx, cancel := context.WithCancel(context.Background())
		h.began = time.Now()
		w := &world{ctx: ctx, plan: p, dir: dir, net: simnet.New(p.seed, p.latency), history: h}
		var done sync.WaitGroup
		done.Go(func() {
			w.form()
			scheduler(w)
		})
		done.Wait()
		cancel()
		for _, host := range w.hosts {
			if process := host.process.Load(); process != nil {
				process.end()
			}
		}
		w.background.Wait()
	})
	if h.checkHistory(); h.failure != "" {
		t.Fatalf("seed %d: %s\n%d members, latency %v, disk %v, a snapshot after %d entries that keeps %d\n%s\n"+
			"To repeat it: go test ./raft -run '^%s$' -simulate 1m -simulate.seed %[1]d -simulate.log",
			p.seed, h.failure, p.members, p.latency, p.diskLatency, p.snapshotThreshold, p.trailingLogs,
			strings.Join(h.schedule, "\n"), t.Name())
	}
	return h.seen
}

// onVirtualTime runs f in a synctest bubble. The library leaves some futures unanswered when it shuts down, so
// goroutines that still wait after f has returned are no failure.
func onVirtualTime(t *testing.T, f func()) {
	defer func() {
		if p := recover(); p != nil && !strings.Contains(fmt.Sprint(p), "blocked goroutines remain") {
			panic(p)
		}
	}()
	synctest.Test(t, func(*testing.T) {
		f()
		time.Sleep(time.Minute) // lets goroutines end that wait for a timeout
	})
}

// injected is a fault that has begun.
type injected struct {
	step
	host *host
	ends time.Time
	undo func()
}

// followPlan runs the rounds. After each, the cluster must recover: first with a minority still sick, then whole.
func (w *world) followPlan() {
	for i, round := range w.plan.rounds {
		active := w.runRound(round, rand.New(rand.NewPCG(w.plan.seed, uint64(2+i))))
		// A lasting fault of each member that the others can do without stays.
		var sick []*host
		for _, f := range active {
			if f.tolerated && w.tolerates(append(sick, f.host)) {
				sick = append(sick, f.host)
			}
		}
		active = w.heal(active, func(f injected) bool { return !f.tolerated || !slices.Contains(sick, f.host) })
		if len(sick) > 0 {
			w.awaitProgress(sick...)
		}
		w.heal(active, func(injected) bool { return true })
		w.awaitProgress()
	}
}

// runRound injects faults while clients read and write. It returns the faults that have not ended.
func (w *world) runRound(round []step, r *rand.Rand) (active []injected) {
	ctx, cancel := context.WithCancel(w.ctx)
	defer cancel()
	w.background.Go(func() { w.runClients(ctx, r) })
	began, victim := time.Now(), w.allHosts()[0]
	sleepUntil := func(end time.Time) {
		for time.Now().Before(end) {
			pause := time.Until(end)
			for _, f := range active {
				pause = min(pause, time.Until(f.ends))
			}
			w.sleep(pause)
			active = w.heal(active, func(f injected) bool { return !f.ends.After(time.Now()) })
		}
	}
	for _, s := range round {
		sleepUntil(began.Add(s.at))
		victim = w.choose(s.victim, victim)
		other := w.choose(s.other, nil)
		w.notef("%s %s (other %s, size %.2f)", s.name, victim.name, other.name, s.size)
		if undo := s.inject(w, victim, other, s.size); undo != nil {
			active = append(active, injected{s, victim, time.Now().Add(s.lasts), undo})
		}
	}
	sleepUntil(began.Add(roundTime))
	return active
}

func (w *world) choose(which int, last *host) *host {
	if leader := w.leader(); which == theLeader && leader != nil {
		return leader.host
	} else if which < 0 {
		return last
	}
	hosts := w.allHosts()
	return hosts[which%len(hosts)]
}

func (w *world) heal(active []injected, due func(injected) bool) (rest []injected) {
	for _, f := range active {
		if due(f) {
			w.notef("end of: %s %s", f.name, f.host.name)
			f.undo()
		} else {
			rest = append(rest, f)
		}
	}
	return rest
}

// runClients starts reads and writes on random members until ctx ends. None waits for another.
func (w *world) runClients(ctx context.Context, r *rand.Rand) {
	for retry.Sleep(ctx, scale(w.plan.clientPause, r.Float64())) {
		if members := w.processes(); len(members) > 0 {
			p := oneOf(r, members...)
			for range oneOf(r, 1, 1, 1, 2, 6) {
				key, do := r.IntN(registers), oneOf(r, p.read, p.write, p.write)
				w.background.Go(func() { _ = do(key, 2*time.Second) }) // the history has the result
			}
		}
	}
}

// tolerates reports whether the other members are a majority in every configuration that one of them may have.
func (w *world) tolerates(sick []*host) bool {
	for _, h := range w.allHosts() {
		if p := h.process.Load(); p != nil {
			h.voters = voters(p)
		}
		healthy := slices.DeleteFunc(slices.Clone(h.voters), func(name string) bool {
			return slices.ContainsFunc(sick, func(s *host) bool { return s.name == name })
		})
		if len(h.voters) > 0 && len(healthy) <= len(h.voters)/2 {
			return false
		}
	}
	return true
}

// awaitProgress checks that a write commits, and that each member but the sick ones catches up and counts as healthy.
// It writes only once, because a stream of writes can free a member that would be stuck on a quiet cluster.
func (w *world) awaitProgress(sick ...*host) {
	w.notef("waiting for progress")
	written := false
	w.await(recoveryTime, "no progress", func() error {
		leader := w.leader()
		switch {
		case !w.tolerates(sick): // a change of the membership was still under way
			return nil
		case leader == nil:
			return errors.New("no member leads")
		case !written:
			if err := leader.write(0, 2*time.Second); err != nil {
				return fmt.Errorf("the leader %s takes no write: %w", leader.host.name, err)
			}
			written = true
		}
		return w.checkCaughtUp(leader, sick)
	})
}

func (w *world) checkCaughtUp(leader *process, sick []*host) error {
	for _, h := range w.allHosts() {
		member := slices.ContainsFunc(leader.Members(), func(m raft.Member) bool { return m.ID == h.name })
		if !member || slices.Contains(sick, h) {
			continue
		}
		p, newest := h.process.Load(), w.acknowledgedBefore(time.Now().Add(1))
		if p == nil || p.AppliedIndex() < newest.index || p.Staleness() > 2*time.Second {
			return fmt.Errorf("%s does not catch up", h.name)
		}
		for key := range registers {
			if err := p.read(key, 2*time.Second); err != nil {
				return fmt.Errorf("%s does not catch up: %w", h.name, err)
			}
		}
	}
	return nil
}
