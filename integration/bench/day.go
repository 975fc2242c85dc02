package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/bench/gauge"
	"countersign.io/countersign/integration/cluster"
)

// day is the worst day of one fleet: its steps (daysteps.go), what they cost, and the checks that nothing is lost
// (daychecks.go). Its methods are for one goroutine.
type day struct {
	*stage
	f       *fleet
	running sync.WaitGroup   // the agents, and the watchers of memory
	entries []*adminv1.Entry // of each workload, as last acknowledged
	gone    tally            // of members that were killed
	out     *outcome
	ended   func() // is called when a member with watchMemory has ended, from any goroutine

	mu   sync.Mutex   // guards peak, which watchMemory raises
	peak gauge.Memory // of any member
}

func newDay(s *stage, o *outcome) *day {
	return &day{stage: s, out: o, entries: make([]*adminv1.Entry, o.workloads)}
}

// outcome is what a day has shown.
type outcome struct {
	workloads, agents int
	ttl               time.Duration // of all SVIDs in the steady state
	steps             []*step       // the last is the one that failed, if err is set
	// Sizes are in MiB. Those of members are the largest of the three.
	rest, peak                 gauge.Memory
	generatorMemory, stateDisk float64
	limit, cgroupPeak          float64 // of a member's cgroup; 0: there was none
	oomKills                   int
	slowestAudit               float64 // a bound on the slowest write of an audit log, in seconds
	// The workloads' SVIDs in all members' audit logs, and the plain size of the records that come with renewals.
	svids, auditBytes float64
	elections         int // other than one for each leader that was killed
	notes             []string
	err               error
}

// step is what one part of the day took.
type step struct {
	key       string
	took      time.Duration
	tally             // the difference
	signature float64 // microseconds
	dials     int64   // connections that agents began
	detail    string
}

// tally is a reading of counters that only grow.
type tally struct {
	members, own, machine time.Duration // CPU time; the machine's is that of all its processes
	signed                float64       // SVIDs of workloads
	term                  float64       // Raft's
	slowestAudit          float64       // see outcome; it is not a difference in a step
}

func (o *outcome) step(key string) *step {
	for i, s := range o.steps {
		if s.key == key && (o.err == nil || i < len(o.steps)-1) {
			return s
		}
	}
	return nil
}

// generatorBound reports whether the simulated agents set the step's pace: the machine was full, and they took as much
// of it as two of the three members.
func (s *step) generatorBound(cores int) bool {
	return 3*s.own >= 2*s.members && s.machine.Seconds() > 0.8*float64(cores)*s.took.Seconds()
}

// runDay takes a new cluster through the day. stretch multiplies the short lifetimes, for fewer renewals. Each member
// runs in a cgroup of its own, unless groups is nil. If only names steps, the others are left out.
func (b *bench) runDay(ctx context.Context, groups *cgroups, workloads, agents, stretch int, only ...string) *outcome {
	o := &outcome{workloads: workloads / agents * agents, agents: agents}
	// Half of it outlasts the taint, which takes about a millisecond per workload, and the next step.
	o.ttl = (30*time.Second + time.Duration(workloads)*3*time.Millisecond).Round(10 * time.Second)
	o.ttl *= time.Duration(stretch)
	b.stages++
	b.say("%d workloads on %d agents", o.workloads, agents)
	if groups != nil {
		o.limit = float64(groups.limit)
		defer func() {
			o.err = errors.Join(o.readCgroups(groups), o.err, groups.remove())
			b.say("cgroups of %s: the highest peak was %s; %d OOM kills", mib(o.limit), mib(o.cgroupPeak), o.oomKills)
		}()
	}
	// A member keeps its cgroup when it restarts, as a pod does, and with it the page cache of its files.
	confine := func(_ *cluster.Cluster, m *cluster.Member) (err error) {
		if groups != nil {
			m.Wrap, err = groups.add(m.Name)
		}
		return err
	}
	s, err := newStage(ctx, b, hourYAML+"max_staleness: 1h\n"+auditYAML, confine)
	if o.err = err; err != nil {
		return o
	}
	defer os.RemoveAll(s.c.Dir)
	ctx, abort := context.WithCancel(ctx)
	defer abort()
	d := newDay(s, o)
	d.ended = func() { // a step could wait minutes for a member that the kernel has killed
		if groups != nil && new(outcome).readCgroups(groups) != nil {
			abort()
		}
	}
	o.err = d.live(ctx, func(ctx context.Context) error { return d.run(ctx, only) })
	o.peak = d.peak
	return o
}

// readCgroups fails if a member was killed for lack of memory.
func (o *outcome) readCgroups(groups *cgroups) (err error) {
	if o.cgroupPeak, o.oomKills, err = groups.usage(); o.oomKills > 0 {
		return fmt.Errorf("a member was OOM-killed at its limit of %s", mib(o.limit))
	}
	return err
}

// live runs the steps, and then ends the agents and the members.
func (d *day) live(ctx context.Context, steps func(context.Context) error) error {
	ctx, stop := context.WithCancel(ctx)
	err := steps(ctx)
	if err != nil {
		d.say("FAILED: %v", err)
		d.logs()
	}
	stop()
	d.killAll()
	d.close()
	d.running.Wait()
	return err
}

// killAll spares the members the hand-over of thousands of agents, which takes time.
func (d *day) killAll() {
	for _, m := range d.c.Members {
		m.Kill()
	}
}

// prepareFleet makes the fleet, in which each workload has a service account of its own, and signs its tokens.
func (d *day) prepareFleet(ctx context.Context) (tokens []nodeTokens, err error) {
	if d.f, err = newFleet(ctx, d.stage, d.out.agents, d.out.workloads/d.out.agents); err != nil {
		return nil, err
	}
	d.f.account = func(n int) (string, string) { return fmt.Sprint("ns-", n%97), fmt.Sprint("sa-", n) }
	tokens = make([]nodeTokens, d.out.agents)
	return tokens, each(ctx, 0, len(tokens), runtime.NumCPU(), func(_ context.Context, i int) (err error) {
		tokens[i], err = d.f.tokens(i)
		return err
	})
}

func (d *day) run(ctx context.Context, only []string) error {
	tokens, err := d.prepareFleet(ctx)
	if err != nil {
		return err
	}
	for _, m := range d.c.Members {
		d.watchMemory(m.Process)
		if err := d.yieldToAgents(m); err != nil {
			return err
		}
	}
	steps := []namedStep{
		{"create", d.createEntries},
		{"start", func(stepCtx context.Context, s *step) error { return d.startAll(stepCtx, ctx, tokens, s) }},
		{"rest", d.rest}, {"member", d.loseMember}, {"change", d.changeEntries}, {"restart", d.shortenLifetimes},
		{"taint", d.taintAll}, {"rotate", d.activate}, {"drain", d.drain}, {"revoke", d.awaitRevocation},
		{"steady", d.renewOnce},
	}
	if len(only) > 0 {
		steps = slices.DeleteFunc(steps, func(s namedStep) bool { return !slices.Contains(only, s.key) })
	}
	if err := d.measureAll(ctx, steps); err != nil {
		return err
	}
	return errors.Join(d.checkEntries(ctx), d.checkAudit())
}

type namedStep struct {
	key string
	run func(context.Context, *step) error
}

func (d *day) measureAll(ctx context.Context, steps []namedStep) error {
	for _, s := range steps {
		if err := d.measure(ctx, s.key, s.run); err != nil {
			return fmt.Errorf("%s: %w", s.key, err)
		}
	}
	return nil
}

// measure runs a step, and fails it if it takes far too long or a workload has lost its identity.
func (d *day) measure(ctx context.Context, key string, run func(context.Context, *step) error) error {
	s := &step{key: key}
	d.out.steps = append(d.out.steps, s)
	before, err := d.tally(ctx)
	if err != nil {
		return err
	}
	limit := 2*time.Minute + time.Duration(d.out.workloads)*2*time.Millisecond + d.out.ttl
	limited, cancel := context.WithTimeoutCause(ctx, limit, fmt.Errorf("not done after %v", limit))
	defer cancel()
	meter, begin, dials := gauge.Signing(), time.Now(), d.f.dials.Load()
	err = run(limited, s)
	s.took, s.signature, s.dials = time.Since(begin), meter.Signature(), d.f.dials.Load()-dials
	after, tallyErr := d.tally(ctx)
	s.tally = tally{
		after.members - before.members, after.own - before.own, after.machine - before.machine,
		after.signed - before.signed, after.term - before.term, after.slowestAudit,
	}
	d.out.slowestAudit = max(d.out.slowestAudit, after.slowestAudit)
	d.out.elections += int(s.term)
	if s.signature == 0 { // the step was over before the meter's first sample
		sign, _, _ := gauge.Primitives()
		s.signature = us(sign)
	}
	d.say("%-6s %5.1f s; CPU: members %.1f s, load %.1f s, machine %.1f s; %.0f SVIDs; %d dials; %.0f elections; "+
		"sig %.0f us; %s", key, s.took.Seconds(), s.members.Seconds(), s.own.Seconds(), s.machine.Seconds(),
		s.signed, s.dials, s.term, s.signature, s.detail)
	d.sayMemory()
	for _, line := range d.f.said.take(4) {
		d.say("%s", line)
	}
	if err == nil {
		err = d.f.losses()
	}
	return errors.Join(err, tallyErr)
}

// tally reads what it can, and fails if a member has ended by itself.
func (d *day) tally(ctx context.Context) (t tally, err error) {
	t = d.gone
	t.own, err = gauge.CPU(os.Getpid())
	t.machine = gauge.ReadHost().Busy()
	for _, m := range d.c.Members {
		err = errors.Join(err, t.add(ctx, m))
	}
	return t, err
}

func (t *tally) add(ctx context.Context, m *cluster.Member) error {
	used, cpuErr := gauge.CPU(m.PID())
	page, err := metricsOf(ctx, m)
	if err != nil {
		return errors.Join(err, cpuErr)
	}
	signed, err := seriesOf(m, page, `countersign_issued_total{kind="x509"}`)
	term, termErr := seriesOf(m, page, "countersign_raft_term")
	t.slowestAudit = max(t.slowestAudit, slowestOf(page, "countersign_audit_sync_duration_seconds"))
	t.signed, t.members, t.term = t.signed+signed, t.members+used, max(t.term, term)
	return errors.Join(err, cpuErr, termErr)
}

func metricsOf(ctx context.Context, m *cluster.Member) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	page, err := scrape(ctx, m.Health)
	for try := 0; err != nil && try < 3; try++ { // a starved member ends a scrape that takes too long
		page, err = scrape(ctx, m.Health)
	}
	return page, err
}

func seriesOf(m *cluster.Member, page, series string) (float64, error) {
	for line := range strings.Lines(page) {
		if f := strings.Fields(line); len(f) >= 2 && f[0] == series {
			return strconv.ParseFloat(f[1], 64)
		}
	}
	return 0, fmt.Errorf("%s has no metric %s", m.Name, series)
}

// watchMemory samples a member's memory until it ends. The kernel keeps no high-water mark of a process's own memory.
func (d *day) watchMemory(p *cluster.Process) {
	d.running.Go(func() {
		tick := time.NewTicker(100 * time.Millisecond)
		defer tick.Stop()
		for {
			m, _ := gauge.MemoryOf(p.PID()) // zero if it has just ended
			d.mu.Lock()
			d.peak = d.peak.Max(m)
			d.mu.Unlock()
			select {
			case <-p.Done():
				d.ended()
				return
			case <-tick.C:
			}
		}
	})
}

// sayMemory tells the peak so far, so that the step that sets it can be found. It also reads the generator's memory.
func (d *day) sayMemory() {
	own, _ := gauge.MemoryOf(os.Getpid())
	d.out.generatorMemory = max(d.out.generatorMemory, own.RSS)
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.peak.Anon > 0 {
		d.say("       a member's peak so far: %s; slowest audit write: %s", peakOf(d.peak), atMost(d.out.slowestAudit))
	}
}

// await waits until each of n things has been seen done. It gives up when an identity is lost.
func (d *day) await(ctx context.Context, what string, n int, done func(i int) bool) error {
	said := time.Now()
	for i := 0; ; pause(ctx, 50*time.Millisecond) {
		for i < n && done(i) {
			i++
		}
		if i == n {
			return nil
		}
		err := errors.Join(context.Cause(ctx), d.f.losses())
		if err == nil && time.Since(said) < 15*time.Second {
			continue
		}
		left := 0
		for k := i; k < n; k++ {
			if !done(k) {
				left++
			}
		}
		if err != nil {
			return fmt.Errorf("waiting for %d of %d %s: %w", left, n, what, err)
		}
		d.say("waiting for %d of %d %s; %d dials so far", left, n, what, d.f.dials.Load())
		said = time.Now()
	}
}
