// Command mutate removes the conditions of the functions that decide who gets what, one at a time, and reports those
// whose loss no test of the same package notices. docs/dev/MUTATION.md describes it.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"os"
	"os/signal"
	"path"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
)

type options struct {
	root          string
	packages      []string // empty: all that are listed
	jobs          int
	list, verbose bool
}

func main() {
	o := options{root: "."}
	flag.IntVar(&o.jobs, "jobs", runtime.NumCPU(), "how many tests run at once")
	flag.BoolVar(&o.list, "list", false, "print the mutants, and run nothing")
	flag.BoolVar(&o.verbose, "v", false, "also print harmless mutants, and which test kills each of the others")
	flag.Parse()
	o.packages = flag.Args()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, o, os.Stdout)
	if ctx.Err() != nil {
		err = errors.New("interrupted. To resume, run the same command again")
	}
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "mutate:", err)
		os.Exit(1)
	}
}

var errFindings = errors.New("some mutants or tests need attention. docs/dev/MUTATION.md explains each kind of line")

func run(ctx context.Context, o options, out io.Writer) (err error) {
	if o.root, err = filepath.Abs(o.root); err != nil {
		return err
	}
	targets, err := readTargets(o.root)
	if err != nil {
		return err
	}
	listed := slices.Sorted(maps.Keys(targets))
	for _, pkg := range o.packages {
		if !slices.Contains(listed, path.Clean(pkg)) {
			return fmt.Errorf("the package %q is not listed in %s. Give any flags first, and then some of these: %s",
				pkg, functionsFile, strings.Join(listed, " "))
		}
	}
	if len(o.packages) == 0 {
		o.packages = listed
	}
	rep := report{out: out, verbose: o.verbose, total: counts{}}
	var errs []error
	for _, pkg := range o.packages {
		pkg = path.Clean(pkg)
		if err := mutatePackage(ctx, o, pkg, targets[pkg], &rep); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", pkg, err))
		}
	}
	if len(errs) > 0 || o.list {
		return errors.Join(errs...)
	}
	fmt.Fprintf(out, "Total: %s\n", rep.total)
	if rep.findings > 0 {
		return errFindings
	}
	return nil
}

func mutatePackage(ctx context.Context, o options, pkg string, t target, rep *report) error {
	dir, work := filepath.Join(o.root, pkg), filepath.Join(o.root, "bin", "mutate", pkg)
	src, err := readSource(dir, t.functions)
	if err != nil {
		return err
	}
	if o.list {
		for _, m := range src.mutants {
			fmt.Fprintln(rep.out, describe(pkg, m))
		}
		return nil
	}
	b, err := compile(ctx, cmp.Or(os.Getenv("GO"), "go"), dir, work, src)
	if err != nil {
		return err
	}
	tests, err := b.tests(ctx)
	if err != nil {
		return err
	}
	testdata, err := testdataOf(o.root)
	if err != nil {
		return err
	}
	// The binary changes with the code, the tests, their dependencies, the mutants, the build flags and the compiler.
	sum, err := fingerprint(append(testdata, b.path)...)
	if err != nil {
		return err
	}
	res := loadResults(filepath.Join(work, "results.json"), sum)
	if err := res.complete(ctx, b.run, tests, len(src.mutants), max(o.jobs, 1)); err != nil {
		return err
	}
	rep.addPackage(pkg, t, src.mutants, res)
	return nil
}

func describe(pkg string, m mutant) string {
	return fmt.Sprintf("%s/%s:%d: %s", pkg, filepath.Base(m.start.Filename), m.start.Line, m.name)
}

type counts map[status]int

func (c counts) String() string {
	return fmt.Sprintf("%d killed, %d harmless, %d survived, %d undecided",
		c[killed], c[harmless], c[survived], c[undecided])
}

type report struct {
	out      io.Writer
	verbose  bool
	total    counts
	findings int
}

func (r *report) addPackage(pkg string, t target, mutants []mutant, res *results) {
	for _, test := range slices.Sorted(maps.Keys(res.Baseline)) {
		if res.Baseline[test].Outcome != passed {
			r.findings++
			fmt.Fprintf(r.out, "broken %s: %s does not pass without a mutant, so it was left out\n", pkg, test)
		}
	}
	own, outdated := counts{}, maps.Clone(t.harmless)
	for n, m := range mutants {
		v := res.Verdicts[n]
		if v.Status != killed {
			delete(outdated, m.name)
		}
		if v.Status == survived && t.harmless[m.name] {
			v.Status = harmless
		}
		own[v.Status]++
		r.total[v.Status]++
		if r.verbose || v.Status == survived || v.Status == undecided {
			fmt.Fprintf(r.out, "%s %s [%s]\n", v.Status, describe(pkg, m), v.Detail)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(outdated)) {
		fmt.Fprintf(r.out, "outdated %s: %s [listed as harmless, but it was killed or no longer exists]\n", pkg, name)
	}
	r.findings += own[survived] + own[undecided] + len(outdated)
	fmt.Fprintf(r.out, "%s: %s\n", pkg, own)
}
