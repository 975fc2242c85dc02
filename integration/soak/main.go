// Command soak is a long random run: members and agents are killed, stopped, joined, removed, restored, recovered,
// their clocks set wrong, whole months passed, while operators rotate keys and workloads use what they have. After each
// round everything must be well again, or say which command to type; nothing acknowledged may be lost, and no two
// members may disagree. External services expire, fail and return as well: each time the members must warn in time, and
// say what to do.
//
//	go run ./integration/soak -for 30m -seed 1
//
// The same seed makes the same choices. It needs Go and Linux, no root and no network.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

func main() {
	if len(os.Args) > 1 && os.Args[1] == rackCommand {
		os.Exit(runRack(os.Args[2:], os.Stdout, os.Stderr))
	}
	os.Exit(run(os.Args[1:], os.Stdout, os.Stderr))
}

type options struct {
	seed   uint64
	length time.Duration
	limit  time.Duration
	ttl    time.Duration
	agents int
	only   string
	bin    string
	keep   bool
}

func run(args []string, stdout, stderr io.Writer) int {
	var o options
	flags := flag.NewFlagSet("soak", flag.ContinueOnError)
	flags.SetOutput(stderr)
	flags.Uint64Var(&o.seed, "seed", uint64(time.Now().Unix()),
		"of the choices; with an odd one the cluster is below an upstream, else it has a root of its own")
	flags.DurationVar(&o.length, "for", 30*time.Minute, "how long rounds are begun")
	flags.DurationVar(&o.limit, "limit", 4*time.Minute, "for everything to be well after a round")
	flags.DurationVar(&o.ttl, "ttl", time.Minute, "of X.509-SVIDs: a short life is seen renewed and ended, "+
		"a long one is not renewed in time for what the product forgot")
	flags.IntVar(&o.agents, "agents", 100,
		fmt.Sprintf("with %d workloads each, beside %d that are processes of their own; %d share one",
			workloadsEach, nodes, perRack))
	flags.StringVar(&o.only, "acts", "", "only these, separated by commas: "+strings.Join(names(), ", "))
	flags.StringVar(&o.bin, "bin", "", "a folder with binaries of an earlier run, instead of building them")
	flags.BoolVar(&o.keep, "keep", false, "keep the folder with all data and logs, also where all is well")
	if err := flags.Parse(args); err != nil {
		return 2
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	dir, err := os.MkdirTemp("", "cs-soak-")
	if err != nil {
		fmt.Fprintln(stderr, "making a folder:", err)
		return 1
	}
	if err := soak(ctx, o, dir, stdout); err != nil {
		fmt.Fprintf(stderr, "\nthe run failed: %v\nseed %d; all data and logs are in %s\n", err, o.seed, dir)
		return 1
	}
	if !o.keep {
		os.RemoveAll(dir)
	}
	return 0
}

// pool is a set of acts to draw from. Every third round draws from those of the external services.
type pool struct {
	acts    []act
	numbers uint64 // selects the next round's random numbers, independently of the other pool
}

const edgeNumbers = 1 << 32

func names() (out []string) {
	for _, a := range slices.Concat(acts(), edgeActs()) {
		out = append(out, a.name)
	}
	return out
}

func soak(ctx context.Context, o options, dir string, out io.Writer) error {
	var pools []*pool
	for i, all := range [][]act{acts(), edgeActs()} {
		p := &pool{numbers: uint64(i) * edgeNumbers}
		for _, a := range all {
			if o.only == "" || slices.Contains(strings.Split(o.only, ","), a.name) {
				p.acts = append(p.acts, a)
			}
		}
		if len(p.acts) > 0 {
			pools = append(pools, p)
		}
	}
	if len(pools) == 0 {
		return fmt.Errorf("-acts %s names none of %s", o.only, strings.Join(names(), ", "))
	}
	if o.bin == "" {
		o.bin = filepath.Join(dir, "bin")
		fmt.Fprintln(out, "Building (the first time takes minutes: Go's own library with another clock) ...")
		root, err := os.Getwd()
		if err != nil {
			return fmt.Errorf("finding the project: %w", err)
		}
		if err := build(ctx, root, o.bin); err != nil {
			return err
		}
	}
	life, end := context.WithCancel(ctx) // of the writers
	w, err := newWorld(life, dir, o, out)
	if w != nil {
		defer w.Close()
	}
	defer end()
	if err != nil {
		return err
	}
	w.say("seed %d: %d members, %d agents in processes of their own, %d in %d more",
		o.seed, firstOnes, nodes, o.agents, len(w.racks))
	if err := w.settle(ctx); err != nil {
		return fmt.Errorf("at the start: %w", err)
	}
	done := map[string]int{}
	round, began := 0, time.Now()
	for ; time.Since(began) < o.length && ctx.Err() == nil; round++ {
		p := pools[0]
		if round%3 == 2 {
			p = pools[len(pools)-1]
		}
		name, err := w.round(ctx, rand.New(rand.NewPCG(o.seed, p.numbers)), round+1, p.acts)
		p.numbers++
		if err != nil {
			if ctx.Err() != nil {
				w.say("interrupted, not failed")
				break
			}
			return fmt.Errorf("round %d: %w", round+1, err)
		}
		done[name]++
	}
	if ctx.Err() == nil {
		if err := errors.Join(w.finish(ctx), w.verifyAudits(ctx)); err != nil {
			return err
		}
	}
	w.sum(round, time.Since(began), done)
	if wrong := w.account.counts(); wrong != (counts{}) {
		return fmt.Errorf("%v", wrong)
	}
	if w.edges.warnings.late > 0 {
		return fmt.Errorf("%v", w.edges.warnings)
	}
	return nil
}

// verifyAudits checks that no member's record of its decisions was broken by all that.
func (w *world) verifyAudits(ctx context.Context) error {
	w.cutMembers()
	for _, m := range w.members() {
		dir := filepath.Join(m.Dir, "audit")
		if out, err := exec.CommandContext(ctx, filepath.Join(w.Bin, "countersign"), "audit", "verify",
			"--no-signatures", dir).CombinedOutput(); err != nil {
			return fmt.Errorf("the audit log of %s: %w: %s", m.Name, err, out)
		}
	}
	return nil
}

// round is one command or none, one act, and the time until all is well.
func (w *world) round(ctx context.Context, r *rand.Rand, n int, acts []act) (string, error) {
	var weights []int
	for _, a := range acts {
		if a.may != nil && !a.may(w) {
			a.weight = 0
		}
		weights = append(weights, a.weight)
	}
	if slices.Max(weights) == 0 {
		return "", errors.New("none of the acts is possible now")
	}
	a := acts[draw(r, weights)]
	var chances []int
	for _, c := range commands(w.ttl) {
		chances = append(chances, c.weight)
	}
	args := slices.Clone(commands(w.ttl)[draw(r, chances)].args)
	if a.alone {
		args = nil
	}
	if len(args) > 0 && args[len(args)-1] == "BACKUP" {
		args[len(args)-1] = filepath.Join(w.Dir, "command.backup")
	}
	on, wait := one(r, w.members()), upTo(r, 4*time.Second)
	what := a.name
	if len(args) > 0 {
		what += " during " + strings.Join(args, " ") + " on " + on.Name
	}
	w.say("round %d: %s", n, what)
	failed, wrong := w.failures(), w.account.counts()
	typed := make(chan error, 1)
	if len(args) > 0 {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		go func() { _, err := on.Admin(ctx, w.Bin, args...); typed <- err }()
		pause(ctx, wait)
	} else {
		typed <- nil
	}
	began := time.Now()
	if err := a.do(ctx, w, r); err != nil {
		return a.name, fmt.Errorf("%s: %w", what, err)
	}
	took := time.Since(began)
	if err := w.settle(ctx); err != nil {
		return a.name, fmt.Errorf("%s: %w", what, err)
	}
	select {
	case err := <-typed:
		if err != nil {
			w.say("      the command: %s", strings.TrimSpace(err.Error()))
		}
	case <-time.After(w.limit):
		return a.name, fmt.Errorf("%s: all is well for %v, and the command has not ended", what, w.limit)
	}
	now := w.failures()
	w.say("      well after %.1f s and %.1f s; %d handshakes failed",
		took.Seconds(), time.Since(began).Seconds()-took.Seconds(), now-failed)
	if a.calm && now > failed {
		return a.name, fmt.Errorf("%s: %d handshakes failed, and none should", what, now-failed)
	}
	if now := w.account.counts(); now != wrong {
		w.say("      in all %v", now)
	}
	return a.name, nil
}

// failures is the number of handshakes that failed, of all workloads that ever ran.
func (w *world) failures() (n int) {
	for _, c := range w.callers {
		_, bad, _, _ := c.state()
		n += bad
	}
	return n
}

func (w *world) sum(rounds int, d time.Duration, done map[string]int) {
	fmt.Fprintf(w.out, "\n%d rounds in %v: all well after each\n", rounds, d.Round(time.Second))
	for _, name := range slices.Sorted(maps.Keys(done)) {
		fmt.Fprintf(w.out, "  %4d  %s\n", done[name], name)
	}
	fmt.Fprintf(w.out,
		"%d writes acknowledged, none lost (%d more were given up with the members that had them, or had no answer)\n",
		w.ledger.Acknowledged(), w.ledger.Unknown())
	fmt.Fprintf(w.out, "%d workloads on %d agents: %v\n",
		workloadsEach*len(w.moving), len(w.moving), w.account.counts())
	fmt.Fprintf(w.out, "%v\n", w.edges.warnings)
	fmt.Fprintf(w.out, "%v passed by the clocks\nan operator did what the product said:\n",
		(w.later + d).Round(time.Hour))
	for _, what := range slices.Sorted(maps.Keys(w.typed)) {
		fmt.Fprintf(w.out, "  %4d  %s\n", w.typed[what], what)
	}
}
