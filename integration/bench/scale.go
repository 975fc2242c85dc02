package main

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"
)

const (
	defaultSizes = "1000,10000,100000"
	// A node has perNode workloads, and more once the fleet has fleetAgents.
	perNode = 20
	// heavierTries is how often a size is tried again, each time with half as many agents.
	heavierTries = 2
)

// scale runs the worst day at each size, and returns the exit code.
func (b *bench) scale(ctx context.Context, args []string) int {
	flags := flag.NewFlagSet("bench scale", flag.ContinueOnError)
	flags.SetOutput(b.stderr)
	list := flags.String("sizes", defaultSizes, "numbers of workloads, ascending; other than the default, they write "+
		"docs/SCALE.md only with -update")
	most := flags.Int("agents", fleetAgents, "the most agents of a fleet; fewer carry more workloads each")
	update := flags.Bool("update", false, "write docs/SCALE.md whatever the sizes")
	flags.StringVar(&b.bin, "bin", "", "the `folder` of a countersign that is built already")
	if err := flags.Parse(args); err != nil {
		return 2
	}
	sizes, err := parseSizes(*list)
	if err != nil || flags.NArg() > 0 || *most < 1 {
		fmt.Fprintln(b.stderr, "want -sizes with ascending numbers from 20, -agents from 1, and no arguments")
		return 2
	}
	defer func() { os.RemoveAll(b.dir) }()
	if err := b.prepare(ctx); err != nil {
		return exit(b.stderr, err)
	}
	// Thousands of agents share this process. Its CPU time is scarcer than its memory.
	debug.SetGCPercent(300)
	debug.SetMemoryLimit(int64(availableMemory()/2) << 20)
	var days []*outcome
	for _, size := range sizes {
		if len(days) > 0 {
			debug.FreeOSMemory()
			last := days[len(days)-1]
			if need, have := last.needs(size), availableMemory(); need > have {
				last.notes = append(last.notes, fmt.Sprintf("%s workloads were left out: they need about %s, "+
					"and the machine had %s", figure(float64(size)), mib(need), mib(have)))
				break
			}
		}
		first := min(size/perNode, *most)
		o := fitDay(first, runtime.NumCPU(), func(n int) *outcome { return b.runDay(ctx, size, n, first/n) })
		if days = append(days, o); o.err != nil {
			break
		}
	}
	if ctx.Err() != nil {
		return exit(b.stderr, ctx.Err())
	}
	var page bytes.Buffer
	scaleReport(&page, days, b.describe(ctx))
	fmt.Fprintf(b.stdout, "\n%s", &page)
	if days[0].err == nil && (*update || *list == defaultSizes) { // the page names a larger size that failed
		err = replaceGenerated(filepath.Join(b.root, "docs", "SCALE.md"), page.String())
	}
	return exit(b.stderr, errors.Join(days[len(days)-1].err, err))
}

func parseSizes(list string) (sizes []int, err error) {
	least := perNode
	for s := range strings.SplitSeq(list, ",") {
		n, err := strconv.Atoi(strings.TrimSpace(s))
		if err != nil || n < least {
			return nil, errors.New("not ascending numbers")
		}
		sizes, least = append(sizes, n), n+1
	}
	return sizes, nil
}

// fitDay runs a day. If that fails in a step whose limit was the load generator, it runs it again with the same
// workloads on fewer agents, and says so. Any other failure is the product's.
func fitDay(agents, cores int, run func(agents int) *outcome) *outcome {
	var notes []string
	for try := 0; ; agents, try = agents/2, try+1 {
		o := run(agents)
		o.notes = append(notes, o.notes...)
		if o.err == nil || errors.Is(o.err, context.Canceled) || try == heavierTries || agents < 2 ||
			len(o.steps) == 0 || !o.steps[len(o.steps)-1].generatorBound(cores) {
			return o
		}
		notes = append(o.notes, fmt.Sprintf("with %s agents the load generator was the limit, and the day failed "+
			"(%s); it was run again with half as many, and lifetimes twice as long",
			figure(float64(agents)), firstLine(o.err.Error())))
	}
}

// needs estimates the MiB that a larger day needs. The generator does with half of what it took, because its garbage
// collector works harder near its limit.
func (o *outcome) needs(workloads int) float64 {
	const idleMember = 40
	return (o.ownMemory/2 + 3*max(o.peakMemory-idleMember, 0)) * float64(workloads) / float64(o.workloads)
}

// availableMemory is in MiB.
func availableMemory() float64 {
	kib, err := strconv.ParseFloat(strings.TrimSuffix(field("/proc/meminfo", "MemAvailable"), " kB"), 64)
	if err != nil {
		return 1 << 30 // unknown, so no size is left out
	}
	return kib / 1024
}

const (
	generatedBegin = "<!-- Written by make scale; do not edit from here to the end mark. -->\n"
	generatedEnd   = "<!-- End of what make scale writes. -->\n"
)

// replaceGenerated replaces the part of a page between the marks.
func replaceGenerated(path, text string) error {
	page, err := os.ReadFile(path)
	if err != nil {
		return fmt.Errorf("writing the results: %w", err)
	}
	head, rest, _ := strings.Cut(string(page), generatedBegin)
	_, tail, ok := strings.Cut(rest, generatedEnd)
	if !ok {
		return fmt.Errorf("writing the results: %s lacks the lines %q and %q", path, generatedBegin, generatedEnd)
	}
	return os.WriteFile(path, []byte(head+generatedBegin+"\n"+text+"\n"+generatedEnd+tail), 0o644)
}
