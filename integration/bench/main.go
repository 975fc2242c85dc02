// Command bench measures what the page docs/reference/benchmarks.md shows. It starts real members and agents, makes
// them do what a user feels or pays for, and reads the cost from the processes' own accounting. It prints each sample
// in the format of Go benchmarks, for benchstat, and at the end one table with every figure beside its bar.
//
//	go run ./integration/bench                    every row, and writes the page
//	go run ./integration/bench -only 'jwt|memory' the rows whose key matches
//	go run ./integration/bench -only jwt -update  the same, and replaces these rows in the page
//	go run ./integration/bench -quick             fewer and shorter samples
//	go run ./integration/bench page               measures nothing, and writes the page from published.json
//	go run ./integration/bench breadth            every command, console page and route at two sizes
//	go run ./integration/bench scale              distant members and the worst day, for the page and the sizing guide
//
// If SPIRE_SERVER and SPIRE_AGENT name SPIRE's programs, the rows that compare with SPIRE measure it too. Those that
// compare with Vault and Envoy need "integration/tools/install vault envoy".
//
// The load runs on the same machine as what it measures. CPU figures are of the measured process alone; latencies are
// what a client sees that shares the cores with all of them.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"

	"countersign.io/countersign/integration/bench/breadth"
	"countersign.io/countersign/integration/bench/gauge"
	"countersign.io/countersign/integration/cluster"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	code := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

// bench is one run. Its methods are for one goroutine but where they say otherwise.
type bench struct {
	root, dir, bin string
	quick          bool
	writesPage     bool
	withoutPGO     bool // the programs were not optimized by a CPU profile, as those of a release are
	nice           int  // see yieldToAgents
	only           *regexp.Regexp
	started        time.Time
	host           gauge.Host // at the start
	stdout, stderr io.Writer
	spire          *spirePrograms // nil: SPIRE is not measured

	rows    []*row
	stages  int // how many clusters there have been
	results map[string]*result
}

// group is some rows that are measured together, on one stage.
type group struct {
	keys []string
	run  func(context.Context, *stage) error
}

func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	// A pod that is measured is this program too.
	if len(args) == 1 && args[0] == "play-pod" {
		return exit(stderr, playPod(ctx, stdout))
	}
	if len(args) >= 3 && args[0] == "play-caller" {
		return exit(stderr, playCaller(ctx, stdout, args[1], args[2:]))
	}
	if len(args) == 3 && args[0] == "play-envoys" {
		return exit(stderr, playEnvoys(ctx, stdout, args[1], args[2]))
	}
	b := &bench{stdout: stdout, stderr: stderr, started: time.Now(), rows: table(), results: map[string]*result{}}
	b.host = gauge.ReadHost()
	b.nice = niceSteps
	if len(args) > 0 && args[0] == "scale" {
		return b.scale(ctx, args[1:])
	}
	if len(args) > 0 && args[0] == breadthPart {
		return b.breadthCommand(ctx, args[1:])
	}
	if len(args) == 1 && args[0] == "page" {
		var err error
		if b.root, err = moduleRoot(); err == nil {
			err = b.publish(machine{})
		}
		return exit(stderr, err)
	}
	flags := flag.NewFlagSet("bench", flag.ContinueOnError)
	flags.SetOutput(stderr)
	flags.StringVar(&b.bin, "bin", "", "the `folder` of programs that are built already, as a profiler needs them")
	only := flags.String("only", "",
		"measure only the rows whose key matches this expression; the page is not written")
	update := flags.Bool("update", false, "with -only: replace these rows in the page, and keep the others")
	flags.BoolVar(&b.quick, "quick", false, "fewer and shorter samples; the page is not written")
	if err := flags.Parse(args); err != nil {
		return 2
	}
	if *update && b.quick {
		fmt.Fprintln(stderr, "-update: the figures of -quick are too rough for the page; leave one out")
		return 2
	}
	var err error
	if b.only, err = regexp.Compile(*only); err != nil {
		fmt.Fprintln(stderr, "-only:", err)
		return 2
	}
	if b.spire, err = spireFromEnv(ctx); err != nil {
		fmt.Fprintln(stderr, err)
		return 2
	}
	b.writesPage = (*only == "" || *update) && !b.quick
	failed, err := b.measure(ctx)
	if err != nil {
		return exit(stderr, err)
	}
	m := b.describe(ctx)
	b.print(stdout, m)
	if b.writesPage {
		if err := b.publish(m); err != nil {
			return exit(stderr, err)
		}
	}
	if failed {
		fmt.Fprintln(stderr, "\nat least one measurement failed")
		return 1
	}
	return 0
}

func exit(stderr io.Writer, err error) int {
	if err != nil {
		fmt.Fprintln(stderr, "bench:", err)
		return 1
	}
	return 0
}

// measure builds the binaries and takes every measurement that is asked for. One that fails does not keep the
// others from being taken.
func (b *bench) measure(ctx context.Context) (failed bool, err error) {
	defer func() { os.RemoveAll(b.dir) }()
	if err := b.prepare(ctx); err != nil {
		return false, err
	}
	if b.only.MatchString("binaries") {
		if err := b.binaries(ctx); err != nil {
			b.fail([]group{{keys: []string{"binaries"}}}, err)
			failed = true
		}
	}
	if b.only.MatchString(devStartKey) {
		if err := b.devStart(ctx); err != nil {
			b.fail([]group{{keys: []string{devStartKey}}}, err)
			failed = true
		}
	}
	failed = b.measureSPIRE(ctx) || failed // just before the first stage, which has the same rows
	for _, s := range []struct {
		yaml   string
		groups []group
	}{
		// Each stage is a cluster of its own: what one leaves behind must not weigh on the next.
		{"", []group{
			{[]string{"member-memory"}, b.memberMemory},
			{[]string{"cached-x509", "cached-jwt", "agent-memory"}, b.cached},
			{[]string{"entry-created", "entry-deleted"}, b.push},
			{[]string{"first-svid"}, b.firstSVID},
			{[]string{"x509-batch", allocationsKey, "x509-single", "jwt", "member-peak", "new-token"}, b.issuance},
			{[]string{"telemetry", "scrape"}, b.telemetry},
			{[]string{"agent-start", "agent-memory"}, b.agentStart},
			{[]string{"failover-write", "failover-issue"}, b.failover},
		}},
		{"", []group{{socketKeys(false), b.socket}}},
		{"", []group{{[]string{"commits"}, b.commits}}},
		{"", []group{{[]string{"apply"}, b.apply}}},
		{"", []group{{[]string{"scopes"}, b.scopes}}},
		{"", []group{{[]string{"flat"}, b.flat}}},
		{"", []group{{[]string{providerKey}, b.providerTokens}}},
		{"", []group{{[]string{"acme", "acme-memory"}, b.acme}}},
		{"", b.accessGroups()},
		{"", b.secretGroups()},
		{"", []group{{[]string{"kms"}, b.kms}}}, // apart, because its key counts towards the limit of secrets
		{"", []group{{[]string{vaultReadKey, vaultTransitKey}, b.besideVault}}},
		{"", []group{{[]string{vaultOperatorKey}, b.vaultOperator}}},
		{"", b.sdsGroups()},
		{auditYAML, []group{{[]string{auditDiskKey, auditQueryKey}, b.auditLog}}},
		{"", []group{{[]string{"taint"}, b.taint}}},
		{"", []group{{[]string{revokeFleetKey}, b.revokeFleet}}},
		{"", []group{{[]string{resourcesKey}, b.resources}}},
		{fleetYAML, []group{{[]string{"fleet", "fleet-memory", "fleet-back"}, b.fleet}}},
		{fleetYAML, []group{{[]string{"console-page", "console-search"}, b.console}}},
	} {
		failed = b.stage(ctx, s.yaml, s.groups) || failed
		if ctx.Err() != nil {
			return true, ctx.Err()
		}
	}
	if b.only.MatchString(revokeOutdatedKey) {
		if err := b.revokeOutdated(ctx); err != nil {
			b.fail([]group{{keys: []string{revokeOutdatedKey}}}, err)
			failed = true
		}
	}
	if b.only.MatchString(fleetPeakKey) {
		if err := b.fleetPeak(ctx); err != nil {
			b.fail([]group{{keys: []string{fleetPeakKey}}}, err)
			failed = true
		}
	}
	if b.only.MatchString(breadthPart) && !b.quick {
		everyRow := breadth.Config{Entries: breadthEntries, Rows: regexp.MustCompile("")}
		if err := b.measureBreadth(ctx, everyRow, b.writesPage); err != nil {
			b.say("FAILED %s: %v", breadthPart, err)
			failed = true
		}
	}
	failed = b.measureSPIRENodes(ctx) || failed
	failed = b.stage(ctx, nodesYAML, []group{{nodesKeys, b.nodes}}) || failed
	failed = b.onKubernetes(ctx, false, b.measureKubePods, kubeInstallKey, kubePodsKey) || failed
	return b.onKubernetes(ctx, true, b.measureMesh, meshLatencyKey, meshMemoryKey, meshConnectKey,
		meshDirectoryKey) || failed, nil
}

// prepare makes the run's folder, which the caller removes, and builds the binaries unless b.bin names them.
func (b *bench) prepare(ctx context.Context) (err error) {
	if b.root, err = moduleRoot(); err != nil {
		return err
	}
	if b.dir, err = os.MkdirTemp("", "cs-bench-"); err != nil {
		return fmt.Errorf("making a folder: %w", err)
	}
	// What is measured runs with its own settings of the garbage collector, whatever the shell has for the compiler.
	defer func() { err = errors.Join(err, os.Unsetenv("GOGC"), os.Unsetenv("GOMEMLIMIT")) }()
	if b.bin == "" {
		b.bin = filepath.Join(b.dir, "bin")
		b.say("building")
		if err := b.build(ctx); err != nil {
			return err
		}
	}
	optimized, err := builtWithPGO(filepath.Join(b.bin, "countersign"))
	b.withoutPGO = !optimized
	return err
}

// build makes the binaries as make build does, and the program that stands in for a large node.
func (b *bench) build(ctx context.Context) error {
	tags, err := cluster.BuildTags(b.root)
	flags, flagsErr := os.ReadFile(filepath.Join(b.root, "cmd/buildflags.txt"))
	if err := errors.Join(err, flagsErr, os.Setenv("CGO_ENABLED", "0"),
		os.Setenv("GOFLAGS", os.Getenv("GOFLAGS")+" "+strings.TrimSpace(string(flags))+" -tags="+tags)); err != nil {
		return fmt.Errorf("building: %w", err)
	}
	if err := cluster.Build(ctx, b.root, b.bin, false); err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, "go", "build", "-o", b.bin+"/", "./integration/bench/node")
	cmd.Dir = b.root
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("building: %w\n%s", err, out)
	}
	return nil
}

// stage starts a cluster for the groups that are asked for, if any, and runs them.
func (b *bench) stage(ctx context.Context, yaml string, groups []group) (failed bool) {
	var wanted []group
	for _, g := range groups {
		for _, k := range g.keys {
			if b.only.MatchString(k) {
				wanted = append(wanted, g)
				break
			}
		}
	}
	if len(wanted) == 0 {
		return false
	}
	b.stages++
	b.say("starting three members")
	s, err := newStage(ctx, b, yaml)
	if err != nil {
		b.fail(wanted, err)
		return true
	}
	defer s.close()
	for _, g := range wanted {
		b.say("measuring %s", strings.Join(g.keys, ", "))
		host := gauge.ReadHost()
		if err := g.run(ctx, s); err != nil {
			b.fail([]group{g}, err)
			s.logs()
			failed = true
		}
		b.noteStolen(g.keys, host.Stolen())
		if ctx.Err() != nil {
			return true
		}
	}
	return failed
}

// busyHost is the percentage of stolen CPU time from which a row mentions it.
const busyHost = 5

// noteStolen tells of a busy host, which costs whatever waits and wakes far more than it costs a signature. The
// verdict stays as measured.
func (b *bench) noteStolen(keys []string, percent float64) {
	for _, k := range keys {
		if percent >= busyHost && b.only.MatchString(k) {
			b.result(k).stolen = percent
		}
	}
}

func (b *bench) fail(groups []group, err error) {
	for _, g := range groups {
		for _, k := range g.keys {
			b.result(k).err = err
		}
		b.say("FAILED %s: %v", strings.Join(g.keys, ", "), err)
	}
}

// say tells whoever waits what is going on. It may be called from any goroutine.
func (b *bench) say(format string, args ...any) {
	fmt.Fprintf(b.stderr, "%6.1fs  %s\n", time.Since(b.started).Seconds(), fmt.Sprintf(format, args...))
}

// n is how many samples to take.
func (b *bench) n(full, quick int) int {
	if b.quick {
		return quick
	}
	return full
}

func moduleRoot() (string, error) {
	dir, err := os.Getwd()
	if err != nil {
		return "", fmt.Errorf("finding the project: %w", err)
	}
	for ; dir != "/"; dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, "go.mod")); err == nil {
			return dir, nil
		}
	}
	return "", errors.New("run the benchmarks inside the project's folder")
}
