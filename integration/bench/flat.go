package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/integration/bench/gauge"
)

// sized is a cluster with a number of entries that do not concern its callers, and what has been measured there.
type sized struct {
	*stage
	entries, pid int
	loaded       float64 // entries a second
	conns        []workloadv1.WorkloadClient
	known        *issueLoad
	stream       *watcher
	checks       checkRig

	svids                 int
	cpuBefore, cpuAfter   time.Duration
	busy                  gauge.Memory
	signatures, latencies []float64
}

// flat measures the same operations in clusters with ever more entries. The clusters take short turns, because a
// machine's speed changes within seconds by more than the bar allows.
func (b *bench) flat(ctx context.Context, s *stage) error {
	var all []*sized
	for i, entries := range []int{1000, 10000, 100000}[:b.n(3, 2)] {
		z := &sized{stage: s, entries: entries}
		if i > 0 {
			b.stages++
			var err error
			if z.stage, err = newStage(ctx, b, ""); err != nil {
				return err
			}
			defer z.close()
		}
		stop, err := z.fill(ctx)
		if err != nil {
			return z.failed(err)
		}
		defer stop()
		defer z.checks.close()
		all = append(all, z)
	}
	for _, step := range []struct {
		turns int
		take  func(*sized, context.Context) error
	}{
		{1, (*sized).warmUp}, {b.n(24, 4), (*sized).issueTurn}, {b.n(40, 3), (*sized).pushTurn},
		{b.n(200, 10), (*sized).checkTurn},
	} {
		for range step.turns {
			for _, z := range all {
				if err := step.take(z, ctx); err != nil {
					return z.failed(err)
				}
			}
		}
	}
	b.reportFlat(all)
	return nil
}

// unmoved fails if the measured member has lost the lead or the agent: a longer way in one cluster could hide growth.
func (z *sized) unmoved(ctx context.Context) error {
	leader, err := z.leader(ctx)
	if err != nil {
		return err
	}
	status, err := z.admins[leader].Status(ctx, &adminv1.Empty{})
	if err == nil && (z.c.Members[leader].PID() != z.pid || status.GetAgentsConnected() == 0) {
		return errors.New("the lead or the agent has moved to another member; measure again")
	}
	return err
}

func (z *sized) failed(err error) error {
	z.logs()
	return fmt.Errorf("with %d entries: %w", z.entries, err)
}

// fill creates the entries and connects the callers, whom stop ends.
func (z *sized) fill(ctx context.Context) (stop func(), err error) {
	leader, err := z.leader(ctx)
	if err != nil {
		return nil, err
	}
	z.pid = z.c.Members[leader].PID()
	if _, err := z.create(ctx, leader, "/flat/web", "k8s:ns:shop", "k8s:sa:web"); err != nil {
		return nil, err
	}
	tokens, err := z.pods(knownPods)
	if err != nil {
		return nil, err
	}
	if z.known, err = newIssueLoad(tokens); err != nil {
		return nil, err
	}
	z.loaded, err = z.load(ctx, []int{leader}, z.entries, 0, new(atomic.Int64))
	if err != nil {
		return nil, err
	}
	if err := z.settle(ctx); err != nil {
		return nil, err
	}
	var hangUp, endStream func()
	if z.conns, hangUp, err = z.callers(ctx, leader, callers); err != nil {
		return nil, err
	}
	if err = z.connectAdmins(ctx, leader); err == nil {
		z.stream, endStream, err = z.streamAt(ctx, leader)
	}
	if err != nil {
		hangUp()
		return nil, err
	}
	return func() { endStream(); hangUp() }, nil
}

// streamAt opens the stream at an agent that is connected to the member, because the path through a follower is longer.
// A new agent picks a member at random, but a restarted one returns to the same member. So each try has a new agent.
func (z *sized) streamAt(ctx context.Context, member int) (*watcher, func(), error) {
	for try := range 50 {
		w, stop, err := z.openStream(ctx, fmt.Sprint("/flat/stream/", try))
		if err != nil {
			return nil, nil, err
		}
		status, err := z.admins[member].Status(ctx, &adminv1.Empty{})
		if status.GetAgentsConnected() > 0 {
			return w, stop, nil
		}
		stop()
		if err != nil {
			return nil, nil, err
		}
		z.agent.Stop()
		z.agent = nil
	}
	return nil, nil, errors.New("none of 50 new agents has picked the leader")
}

func (z *sized) warmUp(ctx context.Context) error {
	_, err := perOp(ctx, z.pid, time.Second, z.conns, batch, z.known.batch)
	if err == nil {
		z.cpuBefore, err = gauge.CPU(z.pid)
	}
	return err
}

// issueTurn counts the leader's CPU since the warm-up, so a garbage collection that outlasts a turn is paid for too.
func (z *sized) issueTurn(ctx context.Context) error {
	w, err := perOp(ctx, z.pid, 500*time.Millisecond, z.conns, batch, z.known.batch)
	if err != nil {
		return err
	}
	z.svids, z.signatures = z.svids+w.n, append(z.signatures, w.signature)
	if z.cpuAfter, err = gauge.CPU(z.pid); err == nil {
		z.busy, err = gauge.MemoryOf(z.pid)
	}
	return err
}

func (z *sized) pushTurn(ctx context.Context) error {
	created, _, err := z.pushes(ctx, z.stream, 12)
	if err != nil {
		return err
	}
	z.latencies = append(z.latencies, created.stream...)
	return z.unmoved(ctx)
}

func (b *bench) reportFlat(all []*sized) {
	r := b.result("flat")
	var costs, pushes, checks []float64
	for _, z := range all {
		cost, push := us(z.cpuAfter-z.cpuBefore)/float64(z.svids), spreadOf(z.latencies).p50
		ratio := work{cost: cost, signature: spreadOf(z.signatures).p50}.ratio()
		b.sample(fmt.Sprintf("Entries%d", z.entries), 1, cost, "cpu-us/svid", ratio, "signatures/svid",
			push, "push-p50-ms", z.loaded, "loaded/s", z.busy.RSS, "leader-rss-MiB")
		r.note("%d entries: member CPU per SVID %.0f us, as much as %.1f signatures, entry -> stream p50 %.1f ms, "+
			"the leader's memory %v; loaded at %.0f/s", z.entries, cost, ratio, push, z.busy, z.loaded)
		costs, pushes = append(costs, cost), append(pushes, push)
		checks = append(checks, spreadOf(z.checks.latencies).p50/1000)
	}
	// Other rows have the costs themselves, so this one shows only how they grow.
	add := func(what string, values []float64) {
		r.add(check{got: growth(values), bar: 0.20, moonshot: 0.05}, "%s %+.0f %%", what, 100*growth(values))
	}
	add("CPU per SVID", costs)
	add("push", pushes)
	add("checking two admins", checks)
	r.note("checking two admins took %s ms", list(checks))
}

// settle waits until the members are idle. A snapshot that a load has made due may still follow.
func (s *stage) settle(ctx context.Context) error {
	for range 60 {
		before, err := gauge.CPU(s.memberPIDs()...)
		if err != nil {
			return err
		}
		pause(ctx, 500*time.Millisecond)
		after, err := gauge.CPU(s.memberPIDs()...)
		if err != nil {
			return err
		}
		if after-before <= 50*time.Millisecond {
			return nil
		}
	}
	return nil
}

// growth is by how much the worst figure exceeds the first.
func growth(values []float64) float64 {
	if len(values) == 0 || values[0] == 0 {
		return 0
	}
	return max(0, spreadOf(values).max/values[0]-1)
}

func list(values []float64) string {
	var out []string
	for _, v := range values {
		out = append(out, fmt.Sprintf("%.3g", v))
	}
	return strings.Join(out, " / ")
}
