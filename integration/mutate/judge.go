package main

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
)

type status string

const (
	killed    status = "killed"
	survived  status = "survived"
	harmless  status = "harmless" // it survived, and harmlessFile gives a reason
	undecided status = "undecided"
)

type verdict struct {
	Status status
	Detail string
}

// runner is binary.run.
type runner func(ctx context.Context, test string, mutant int, limit time.Duration) (testRun, error)

// judge runs the tests that reach a mutant, quickest first, until one kills it. A timeout or an unreliable failure is
// no kill, and leaves the mutant undecided unless another test kills it.
func judge(ctx context.Context, run runner, baseline []testRun, mutant int) (verdict, error) {
	v := verdict{survived, "no test reaches it"}
	byTime := func(a, b testRun) int { return cmp.Compare(a.Took, b.Took) }
	for _, base := range slices.SortedFunc(slices.Values(baseline), byTime) {
		if base.Outcome != passed || !slices.Contains(base.Reached, mutant) {
			continue
		}
		next, err := tryTest(ctx, run, base, mutant)
		if err != nil || next.Status == killed {
			return next, err
		}
		if v.Status != undecided {
			v = next
		}
	}
	return v, nil
}

// tryTest counts a kill only if the test fails with the mutant, then passes without it, and then fails with it again.
// A test that fails because the machine is busy is unlikely to follow that pattern.
func tryTest(ctx context.Context, run runner, base testRun, mutant int) (verdict, error) {
	for i, active := range []int{mutant, noMutant, mutant} {
		r, err := run(ctx, base.Test, active, 30*time.Second+10*base.Took)
		confirms := r.Outcome == failed && slices.Contains(r.Reached, mutant)
		if active == noMutant {
			confirms = r.Outcome == passed
		}
		switch {
		case err != nil:
			return verdict{}, err
		case r.Outcome == unfinished:
			return verdict{undecided, base.Test + " did not finish"}, nil
		case i == 0 && r.Outcome == passed:
			return verdict{survived, "the tests that reach it pass"}, nil
		case !confirms:
			return verdict{undecided, base.Test + " is flaky"}, nil
		}
	}
	return verdict{killed, base.Test}, nil
}

// results holds what is known about one package. It is saved after every step, so that a run can be resumed.
type results struct {
	path string

	mu          sync.Mutex
	Fingerprint string             // of the test binary and the test data
	Baseline    map[string]testRun // each test without a mutant
	Verdicts    map[int]verdict
}

// loadResults starts afresh unless it can read results that have the same fingerprint.
func loadResults(path, fingerprint string) *results {
	saved := &results{path: path}
	text, err := os.ReadFile(path)
	if err == nil && json.Unmarshal(text, saved) == nil && saved.Fingerprint == fingerprint {
		return saved
	}
	return &results{path: path, Fingerprint: fingerprint, Baseline: map[string]testRun{}, Verdicts: map[int]verdict{}}
}

func (r *results) update(change func()) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	change()
	return writeJSON(r.path, r)
}

// complete runs the tests that have not passed yet, and then judges the mutants that are not decided yet.
func (r *results) complete(ctx context.Context, run runner, tests []string, mutants, jobs int) error {
	tests = slices.DeleteFunc(slices.Clone(tests), func(test string) bool { return r.Baseline[test].Outcome == passed })
	err := inParallel(tests, jobs, func(test string) error {
		base, err := run(ctx, test, noMutant, 5*time.Minute)
		if err != nil {
			return err
		}
		return r.update(func() {
			r.Baseline[test] = base
			if base.Outcome == passed { // earlier survivors have not met this test
				maps.DeleteFunc(r.Verdicts, func(_ int, v verdict) bool { return v.Status == survived })
			}
		})
	})
	if err != nil {
		return err
	}
	var open []int
	for n := range mutants {
		if v, ok := r.Verdicts[n]; !ok || v.Status == undecided {
			open = append(open, n)
		}
	}
	baseline := slices.Collect(maps.Values(r.Baseline))
	return inParallel(open, jobs, func(n int) error {
		v, err := judge(ctx, run, baseline, n)
		if err != nil {
			return err
		}
		return r.update(func() { r.Verdicts[n] = v })
	})
}

func inParallel[T any](items []T, jobs int, do func(T) error) error {
	var group errgroup.Group
	group.SetLimit(jobs)
	for _, item := range items {
		group.Go(func() error { return do(item) })
	}
	return group.Wait()
}
