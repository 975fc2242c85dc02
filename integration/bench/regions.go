package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/cluster"
)

const (
	regionAgents = 100
	// regionTTL is short, so that renewals fall into the failovers.
	regionTTL = 30 * time.Second
	// regionSamples is how often one write or change is timed, and regionFailovers one loss of the leader.
	regionSamples, regionFailovers = 11, 3
)

// regions is a small fleet whose members are a round trip apart. Each member advertises the address of a relay, and
// agents and callers bypass the relays, as if each were in its member's region.
type regions struct {
	*day
	roundTrip time.Duration
	life      context.Context        // of the relays
	relays    map[string]*delayRelay // by member
	lines     [][2]string            // of the table: what was measured, and the figure
}

// measureRegions runs a new cluster at each distance, and returns its part of pageFile.
func (b *bench) measureRegions(ctx context.Context) ([]pagePart, error) {
	var all []*regions
	for _, roundTrip := range []time.Duration{0, 40 * time.Millisecond, 80 * time.Millisecond} {
		b.say("members %v apart", roundTrip)
		r := &regions{roundTrip: roundTrip, relays: map[string]*delayRelay{}}
		if err := r.run(ctx, b); err != nil {
			return nil, fmt.Errorf("with members %v apart: %w", roundTrip, err)
		}
		all = append(all, r)
	}
	var part strings.Builder
	regionsReport(&part, all, b.describe(ctx))
	return []pagePart{{pageFile, regionsPart, part.String()}}, nil
}

func regionsReport(w io.Writer, all []*regions, m machine) {
	head := []string{"round trip between members"}
	for _, r := range all {
		head = append(head, fmt.Sprintf("%.0f ms", ms(r.roundTrip)))
	}
	tableHead(w, head...)
	for i, line := range all[0].lines {
		cells := []string{line[0]}
		for _, r := range all {
			cells = append(cells, r.lines[i][1])
		}
		tableRow(w, cells...)
	}
	fmt.Fprintf(w, "\nTimes are medians. **Nothing was lost** by %s workloads on %d agents, with SVIDs of %v.\n%s\n",
		figure(regionAgents*perNode), regionAgents, regionTTL, m.measuredOn())
}

func (r *regions) run(ctx context.Context, b *bench) error {
	ctx, stop := context.WithCancel(ctx)
	r.life = ctx
	defer func() {
		stop()
		for _, relay := range r.relays {
			relay.refuse()
			relay.running.Wait()
		}
	}()
	b.stages++
	s, err := newStage(ctx, b, "", func(c *cluster.Cluster, m *cluster.Member) (err error) {
		relay := &delayRelay{target: m.Address, roundTrip: r.roundTrip}
		if relay.address, err = cluster.FreeAddress(); err != nil {
			return err
		}
		if err := relay.open(ctx); err != nil {
			return err
		}
		r.relays[m.Name] = relay
		c.ServerYAML = fmt.Sprintf("advertise: %s\nx509_ttl: %v\nmax_staleness: 1h\n", relay.address, regionTTL)
		return nil
	})
	if err != nil {
		return err
	}
	defer os.RemoveAll(s.c.Dir)
	r.day = newDay(s, &outcome{workloads: regionAgents * perNode, agents: regionAgents, ttl: regionTTL})
	return r.live(ctx, r.steps)
}

func (r *regions) steps(ctx context.Context) error {
	tokens, err := r.prepareFleet(ctx)
	if err != nil {
		return err
	}
	r.f.direct = map[string]string{}
	for _, relay := range r.relays {
		r.f.direct[relay.address] = relay.target
	}
	// Single changes come before the change of all entries, after which members would send them in batches.
	if err := r.measureAll(ctx, []namedStep{
		{"create", r.createEntries},
		{"start", func(stepCtx context.Context, s *step) error { return r.startAll(stepCtx, ctx, tokens, s) }},
		{"single", r.singleCalls}, {"change", r.changeEntries}, {"renew", r.awaitRenewals},
	}); err != nil {
		return err
	}
	r.add("writes a second, by 64 writers", figure(float64(len(r.entries))/r.out.step("create").took.Seconds()))
	r.add("all agents start at once", figure(r.out.step("start").took.Seconds())+" s")
	elections := r.out.elections
	if err := r.measureAll(ctx, []namedStep{
		{"killed", r.failovers("from killing the leader to the next write", false)},
		{"silent", r.failovers("the same if the leader falls silent", true)},
	}); err != nil {
		return err
	}
	r.add("elections without a lost leader", fmt.Sprint(elections))
	return errors.Join(r.checkEntries(ctx), r.checkAudit())
}

func (r *regions) add(what, figure string) { r.lines = append(r.lines, [2]string{what, figure}) }

// touch writes the first entry at a member.
func (r *regions) touch(ctx context.Context, member int) error {
	return r.write(ctx, member, 1, func(_ int, e *adminv1.Entry) { e.Hint = fmt.Sprint("after-", e.Revision) })
}

// singleCalls times one call after the other.
func (r *regions) singleCalls(ctx context.Context, _ *step) error {
	leader, err := r.leader(ctx)
	if err != nil {
		return err
	}
	follower := (leader + 1) % len(r.c.Members)
	conns, stop, err := r.callers(ctx, follower, 1)
	if err != nil {
		return err
	}
	defer stop()
	tokens, err := r.pods(regionSamples)
	if err != nil {
		return err
	}
	load, err := newIssueLoad(tokens)
	if err != nil {
		return err
	}
	// Each sample changes the ID in another entry. It returns when the write is acknowledged, or the SVID is there.
	next := 0
	rename := func(member int, await bool) error {
		i := next * perNode % len(r.entries)
		next++
		r.entries[i].SpiffeId += "-renamed"
		e, err := r.admins[member].UpdateEntry(ctx, r.entries[i])
		if err != nil {
			return err
		}
		for r.entries[i] = e; await && !r.follows(i) && ctx.Err() == nil; {
			time.Sleep(time.Millisecond / 2)
		}
		return context.Cause(ctx)
	}
	for _, c := range []struct {
		what string
		call func() error
	}{
		{"issuing an SVID at a follower", func() error { return load.x509(ctx, conns[0], 1) }},
		{"from a change at the leader to the workload's SVID", func() error { return rename(leader, true) }},
		{"one write at the leader", func() error { return rename(leader, false) }},
		{"one write at a follower", func() error { return rename(follower, false) }},
	} {
		var took []float64
		for range regionSamples {
			pause(ctx, 2*r.roundTrip) // or this call would wait for the messages that follow the last one
			begin := time.Now()
			if err := c.call(); err != nil {
				return fmt.Errorf("%s: %w", c.what, err)
			}
			took = append(took, ms(time.Since(begin)))
		}
		t := spreadOf(took)
		r.say("%s: %.1f to %.1f ms", c.what, t.min, t.max)
		r.add(c.what, figure(t.p50)+" ms")
	}
	return nil
}

// awaitRenewals waits until the first SVIDs are due.
func (r *regions) awaitRenewals(ctx context.Context, _ *step) error {
	before := r.f.updates.Load()
	return r.await(ctx, "renewals", 1, func(int) bool { return r.f.updates.Load() > before })
}

// failovers returns a step that loses the leader several times.
func (r *regions) failovers(what string, silent bool) func(context.Context, *step) error {
	return func(ctx context.Context, s *step) error {
		var gaps []float64
		for range regionFailovers {
			gap, err := r.loseLeader(ctx, silent)
			if err != nil {
				return err
			}
			gaps = append(gaps, gap.Seconds())
		}
		s.detail = fmt.Sprintf("%.2f s until the next write", gaps)
		g := spreadOf(gaps)
		r.add(what, fmt.Sprintf("%s s (slowest %s)", figure(g.p50), figure(g.max)))
		return r.awaitEntries(ctx)
	}
}

// loseLeader returns the time until another member acknowledges a write, and then starts the lost one again. A silent
// leader is stopped by a signal, so its connections stay open, as when its region is cut off.
func (r *regions) loseLeader(ctx context.Context, silent bool) (time.Duration, error) {
	leader, err := r.leader(ctx)
	if err != nil {
		return 0, err
	}
	m := r.c.Members[leader]
	if err := r.gone.add(ctx, m); err != nil {
		return 0, err
	}
	relay := r.relays[m.Name]
	if silent {
		m.Signal(syscall.SIGSTOP)
	} else {
		relay.refuse()
		m.Kill()
	}
	begin := time.Now()
	if err := r.touch(ctx, (leader+1)%len(r.c.Members)); err != nil {
		return 0, err
	}
	gap := time.Since(begin)
	relay.refuse()
	m.Kill()
	if err := relay.open(r.life); err != nil {
		return 0, err
	}
	if err := r.c.RestartMember(ctx, m); err != nil {
		return 0, err
	}
	return gap, r.touch(ctx, leader) // it has caught up, so the next round has three members again
}
