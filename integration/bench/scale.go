package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
)

const (
	defaultSizes = "1000,10000,100000"
	// A node has perNode workloads, and more once the fleet has fleetAgents.
	perNode = 20
	// heavierTries is how often a size is tried again, each time with half as many agents.
	heavierTries = 2
	// chartMemory is members.resources.limits.memory of the chart, in MiB.
	chartMemory = 1024
)

// The day also yields the sizing table, which has its own marks in the sizing guide.
const sizingFile, sizingPart = "docs/install/sizing.md", "sizing"

// The parts of make scale. Each has its own marks in pageFile.
const regionsPart, dayPart = "regions", "day"

// These parts are the day up to the step of the same name. They run only when asked for, and are not published.
const startPart, changePart = "start", "change"

// scale measures members that are far apart, and the worst day at each size. It returns the exit code.
func (b *bench) scale(ctx context.Context, args []string) int {
	flags := flag.NewFlagSet("bench scale", flag.ContinueOnError)
	flags.SetOutput(b.stderr)
	only := flags.String("only", "", "run one `part`: "+regionsPart+", "+dayPart+", "+startPart+" or "+changePart)
	nice := flags.Int("nice", niceSteps, "with -only start: how many `steps` of priority the members are below the "+
		"agents; a negative number needs root")
	list := flags.String("sizes", defaultSizes, "the day's numbers of workloads, ascending")
	most := flags.Int("agents", fleetAgents, "the most agents of a day; fewer carry more workloads each")
	memory := flags.Int("memory", chartMemory, "each member's memory limit during the day, in `MiB`; 0: none. "+
		"If no cgroup can be made, the default gives way to none, and any other limit is an error")
	update := flags.Bool("update", false, "write what was run into the manual, as a run without flags does")
	flags.StringVar(&b.bin, "bin", "", "the `folder` of a countersign that is built already")
	if err := flags.Parse(args); err != nil {
		return 2
	}
	sizes, err := parseSizes(*list)
	if err != nil || flags.NArg() > 0 || *most < 1 || *memory < 0 ||
		!slices.Contains([]string{"", regionsPart, dayPart, startPart, changePart}, *only) {
		fmt.Fprintf(b.stderr, "want -sizes with ascending numbers from 20, -agents from 1, -memory from 0, "+
			"-only %s, %s, %s or %s, and no arguments\n", regionsPart, dayPart, startPart, changePart)
		return 2
	}
	given := map[string]bool{}
	flags.Visit(func(f *flag.Flag) { given[f.Name] = true })
	delete(given, "bin")
	plan := dayPlan{sizes: sizes, agents: *most}
	if *only == "" || *only == dayPart || *only == changePart {
		if err := plan.limitMemory(*memory); err != nil && given["memory"] {
			return exit(b.stderr, fmt.Errorf("-memory %d: %w; run as root, or with -memory 0", *memory, err))
		} else if err != nil {
			b.say("THE MEMBERS WILL HAVE NO MEMORY LIMIT: %v", err)
		}
	}
	defer func() { os.RemoveAll(b.dir) }()
	if err := b.prepare(ctx); err != nil {
		return exit(b.stderr, err)
	}
	if *only == startPart {
		b.nice = *nice
		return exit(b.stderr, b.measureStart(ctx, plan))
	}
	if *only == changePart {
		return exit(b.stderr, b.measureChange(ctx, plan))
	}
	for _, part := range []struct {
		name string
		run  func(context.Context) ([]pagePart, error)
	}{
		{regionsPart, b.measureRegions},
		{dayPart, func(ctx context.Context) ([]pagePart, error) { return b.measureDays(ctx, plan) }},
	} {
		if *only != "" && *only != part.name || ctx.Err() != nil {
			continue
		}
		results, partErr := part.run(ctx)
		err = errors.Join(err, partErr)
		for _, result := range results {
			fmt.Fprintf(b.stdout, "\n%s", result.text)
			if *update || len(given) == 0 {
				err = errors.Join(err, result.write(b.root))
			}
		}
	}
	return exit(b.stderr, cmp.Or(err, ctx.Err()))
}

// measureStart starts the plan's largest fleet. The members have no cgroup, so only b.nice shares out the CPU.
func (b *bench) measureStart(ctx context.Context, plan dayPlan) error {
	debug.SetGCPercent(300) // as in measureDays
	size := slices.Max(plan.sizes)
	o := b.runDay(ctx, nil, size, min(size/perNode, plan.agents), 1, "create", "start")
	if s := o.step("start"); s != nil {
		fmt.Fprintf(b.stdout, "Start of %d agents with -nice %d: %.0f s; %.1f connections per agent; "+
			"slowest audit write: %s\n",
			o.agents, b.nice, s.took.Seconds(), float64(s.dials)/float64(o.agents), atMost(o.slowestAudit))
	}
	return o.err
}

// measureChange runs the day at each size until every entry has changed.
func (b *bench) measureChange(ctx context.Context, plan dayPlan) error {
	debug.SetGCPercent(300) // as in measureDays
	debug.SetMemoryLimit(int64(availableMemory()/2) << 20)

	for _, size := range plan.sizes {
		o := b.runDay(ctx, plan.groups, size, min(size/perNode, plan.agents), 1,
			"create", "start", "rest", "member", "change")
		if o.err != nil {
			return o.err
		}

		s := o.step("change")
		perEntry := us(s.members) / float64(o.workloads)
		fmt.Fprintf(b.stdout, "Change of %d entries on %d agents: %.0f s; members' CPU: %.1f s, "+
			"or %.0f us (%.1f sig) for each entry\n",
			o.workloads, o.agents, s.took.Seconds(), s.members.Seconds(), perEntry, perEntry/s.signature)
	}
	return nil
}

// dayPlan says which days to run.
type dayPlan struct {
	sizes   []int
	agents  int      // at most
	groups  *cgroups // nil: the members have no memory limit
	noLimit string   // the reason for that
}

// limitMemory sets the members' limit in MiB. It leaves them without one if it fails.
func (p *dayPlan) limitMemory(limit int) error {
	if limit == 0 {
		p.noLimit = "none was asked for"
		return nil
	}
	groups, err := findCgroups("/", limit)
	if err == nil {
		err = groups.try()
	}
	if err != nil {
		p.noLimit = "the run could not make cgroups"
		return err
	}
	p.groups = groups
	return nil
}

// measureDays runs the worst day at each size, and returns its parts of the manual. They name a larger
// size that failed, and there are none if the first one did.
func (b *bench) measureDays(ctx context.Context, plan dayPlan) ([]pagePart, error) {
	audit, err := b.measureAuditCost(ctx)
	if err != nil {
		return nil, err
	}
	// Thousands of agents share this process. Its CPU time is scarcer than its memory.
	debug.SetGCPercent(300)
	debug.SetMemoryLimit(int64(availableMemory()/2) << 20)
	var days []*outcome
	for _, size := range plan.sizes {
		if len(days) > 0 {
			debug.FreeOSMemory()
			last := days[len(days)-1]
			if need, have := last.needs(size), availableMemory(); need > have {
				last.notes = append(last.notes, fmt.Sprintf("%s workloads were left out: they need about %s, "+
					"and the machine had %s", figure(float64(size)), mib(need), mib(have)))
				break
			}
		}
		first := min(size/perNode, plan.agents)
		o := fitDay(first, runtime.NumCPU(), func(n int) *outcome {
			return b.runDay(ctx, plan.groups, size, n, first/n)
		})
		if days = append(days, o); o.err != nil {
			break
		}
	}
	if err := cmp.Or(ctx.Err(), days[0].err); err != nil {
		return nil, err
	}
	parts := scaleReport(days, audit, plan.noLimit, b.describe(ctx))
	last := days[len(days)-1]
	for _, line := range last.verdicts() {
		b.say("%s", line)
	}
	return parts, last.err
}

// verdicts compares a day of 100,000 workloads on 5,000 agents with its bars. Only the terminal shows those.
func (o *outcome) verdicts() (lines []string) {
	if o.err != nil || o.agents != fleetAgents || o.workloads != fleetAgents*perNode {
		return nil
	}
	for _, c := range []struct {
		what string
		check
	}{
		{"members' CPU per renewal, in sig", check{got: o.renewalSigs(), bar: 5}},
		{"a member's own memory at its peak, in MiB", check{got: o.peak.Anon, bar: 500}},
	} {
		lines = append(lines, fmt.Sprintf("%s: %s, with a bar of %v: %s", c.what, figure(c.got), c.bar,
			(&result{checks: []check{c.check}}).verdict()))
	}
	return lines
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
			o.oomKills > 0 || len(o.steps) == 0 || !o.steps[len(o.steps)-1].generatorBound(cores) {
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
	return (o.generatorMemory/2 + 3*max(o.peak.Peak-idleMember, 0)) * float64(workloads) / float64(o.workloads)
}

// availableMemory is in MiB.
func availableMemory() float64 {
	kib, err := strconv.ParseFloat(strings.TrimSuffix(field("/proc/meminfo", "MemAvailable"), " kB"), 64)
	if err != nil {
		return 1 << 30 // unknown, so no size is left out
	}
	return kib / 1024
}
