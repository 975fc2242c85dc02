package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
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
	running sync.WaitGroup   // the agents
	entries []*adminv1.Entry // of each workload, as last acknowledged
	gone    tally            // of members that were killed
	out     *outcome
}

// outcome is what a day has shown.
type outcome struct {
	workloads, agents int
	ttl               time.Duration // of all SVIDs in the steady state
	steps             []*step       // the last is the one that failed, if err is set
	// In MiB. Those of members are the largest of the three.
	restMemory, peakMemory, ownMemory, stateDisk float64
	auditBytes, svids                            float64 // of all members' audit logs, and the workloads' SVIDs in them
	elections                                    int     // other than one for each leader that was killed
	notes                                        []string
	err                                          error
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

// runDay takes a new cluster through the day. stretch multiplies the short lifetimes, for fewer renewals.
func (b *bench) runDay(ctx context.Context, workloads, agents, stretch int) *outcome {
	o := &outcome{workloads: workloads / agents * agents, agents: agents}
	// Half of it outlasts the taint, which members spread at about a millisecond per workload, and the next step.
	o.ttl = (30*time.Second + time.Duration(workloads)*3*time.Millisecond).Round(10 * time.Second)
	o.ttl *= time.Duration(stretch)
	b.stages++
	b.say("%d workloads on %d agents", o.workloads, agents)
	s, err := newStage(ctx, b, hourYAML+"max_staleness: 1h\n")
	if o.err = err; err != nil {
		return o
	}
	defer os.RemoveAll(s.c.Dir)
	d := &day{stage: s, out: o, entries: make([]*adminv1.Entry, o.workloads)}
	ctx, stop := context.WithCancel(ctx)
	if o.err = d.run(ctx); o.err != nil {
		b.say("FAILED: %v", o.err)
		s.logs()
	}
	stop()
	for _, m := range s.c.Members { // nothing is left to save, and a hand-over of thousands of agents takes time
		m.Kill()
	}
	s.close()
	d.running.Wait()
	return o
}

func (d *day) run(ctx context.Context) (err error) {
	if d.f, err = newFleet(ctx, d.stage, d.out.agents, d.out.workloads/d.out.agents); err != nil {
		return err
	}
	d.f.account = func(n int) (string, string) { return fmt.Sprint("ns-", n%97), fmt.Sprint("sa-", n) }
	tokens := make([]nodeTokens, d.out.agents)
	if err := each(ctx, 0, len(tokens), runtime.NumCPU(), func(_ context.Context, i int) (err error) {
		tokens[i], err = d.f.tokens(i)
		return err
	}); err != nil {
		return err
	}
	for _, m := range d.c.Members {
		if err := yieldToAgents(m); err != nil {
			return err
		}
	}
	for _, s := range []struct {
		key string
		run func(context.Context, *step) error
	}{
		{"create", d.createEntries},
		{"start", func(stepCtx context.Context, s *step) error { return d.startAll(stepCtx, ctx, tokens, s) }},
		{"rest", d.rest}, {"member", d.loseMember}, {"change", d.changeEntries}, {"restart", d.shortenLifetimes},
		{"taint", d.taintAll}, {"rotate", d.activate}, {"steady", d.drain}, {"revoke", d.awaitRevocation},
	} {
		if err := d.measure(ctx, s.key, s.run); err != nil {
			return fmt.Errorf("%s: %w", s.key, err)
		}
	}
	return errors.Join(d.readMemory(), d.checkEntries(ctx), d.checkAudit())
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
		after.signed - before.signed, after.term - before.term,
	}
	d.out.elections += int(s.term)
	if s.signature == 0 { // the step was over before the meter's first sample
		sign, _, _ := gauge.Primitives()
		s.signature = us(sign)
	}
	d.say("%-6s %5.1f s; CPU: members %.1f s, load %.1f s, machine %.1f s; %.0f SVIDs; %d dials; %.0f elections; "+
		"sig %.0f us; %s", key, s.took.Seconds(), s.members.Seconds(), s.own.Seconds(), s.machine.Seconds(),
		s.signed, s.dials, s.term, s.signature, s.detail)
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
	signed, err := metric(ctx, m, `countersign_issued_total{kind="x509"}`)
	term, termErr := metric(ctx, m, "countersign_raft_term")
	t.signed, t.members, t.term = t.signed+signed, t.members+used, max(t.term, term)
	return errors.Join(err, cpuErr, termErr)
}

// metric reads one series of a member.
func metric(ctx context.Context, m *cluster.Member, series string) (float64, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	page, err := scrape(ctx, m.Health)
	for try := 0; err != nil && try < 3; try++ { // a starved member ends a scrape that takes too long
		page, err = scrape(ctx, m.Health)
	}
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(page) {
		if f := strings.Fields(line); len(f) >= 2 && f[0] == series {
			return strconv.ParseFloat(f[1], 64)
		}
	}
	return 0, fmt.Errorf("%s has no metric %s", m.Name, series)
}

// readMemory raises the day's peaks to those of the processes that run now.
func (d *day) readMemory() error {
	for _, pid := range d.memberPIDs() {
		m, err := gauge.MemoryOf(pid)
		if err != nil {
			return err
		}
		d.out.peakMemory = max(d.out.peakMemory, m.Peak)
	}
	own, err := gauge.MemoryOf(os.Getpid())
	d.out.ownMemory = max(d.out.ownMemory, own.RSS)
	return err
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
