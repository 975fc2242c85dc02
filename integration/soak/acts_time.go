package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"countersign.io/countersign/integration/history"
)

const day = 24 * time.Hour

// wrong returns the possible errors of a machine's clock.
func wrong() []time.Duration {
	return []time.Duration{
		-365 * day, -day, -2 * time.Hour, -10 * time.Second, 10 * time.Second, 2 * time.Hour, day,
		365 * day, 4000 * day,
	}
}

// away returns the possible downtimes of machines.
func away() []time.Duration {
	return []time.Duration{2 * time.Hour, 2 * day, 40 * day, 100 * day, 200 * day, 400 * day}
}

// clockOfOne sets one member's clock wrong while it runs. No authority may be gone after it.
func clockOfOne(ctx context.Context, w *world, r *rand.Rand) error {
	if err := w.keepsAuthorities(ctx); err != nil {
		return err
	}
	m, off := w.leader(ctx, r), one(r, wrong())
	if r.IntN(3) == 0 {
		m = one(r, w.members())
	}
	w.say("      the clock of %s is wrong by %v", m.Name, off)
	if err := m.clock.set(w.later + off); err != nil {
		return err
	}
	hold := 2*time.Second + upTo(r, 15*time.Second)
	if r.IntN(4) == 0 {
		hold = 150 * time.Second // long enough for a whole rotation that the wrong clock alone decides
	}
	pause(ctx, hold)
	return nil
}

// startWithAWrongClock restarts one member while its clock is wrong; the clock is set right later, and the member left
// alone.
func startWithAWrongClock(ctx context.Context, w *world, r *rand.Rand) error {
	if err := w.keepsAuthorities(ctx); err != nil {
		return err
	}
	m, off := one(r, w.members()), one(r, wrong())
	w.say("      %s starts with its clock wrong by %v", m.Name, off)
	cut(m.Process)
	if err := errors.Join(m.clock.set(w.later+off), w.launch(m)); err != nil {
		return err
	}
	pause(ctx, 5*time.Second+upTo(r, 15*time.Second))
	return nil
}

// allStartWithWrongClocks is a power cut after which no machine knows the time for a while.
func allStartWithWrongClocks(ctx context.Context, w *world, r *rand.Rand) error {
	w.cutMembers()
	w.cutNodes()
	w.loseStates(w.nodes, w.racks)
	off, right := one(r, wrong()), w.later
	w.say("      all start with their clocks wrong by %v", off)
	w.later += off
	err := errors.Join(w.setClocks(), w.supervise())
	w.later = right
	pause(ctx, 5*time.Second+upTo(r, 10*time.Second))
	return err
}

// clocksOfNodes sets the clocks of some agents and their workloads wrong.
func clocksOfNodes(ctx context.Context, w *world, r *rand.Rand) error {
	for _, n := range w.nodes {
		if off := one(r, wrong()); r.IntN(2) == 0 {
			w.say("      the clock of %s is wrong by %v", n.Name, off)
			if err := n.clock.set(w.later + off); err != nil {
				return err
			}
		}
	}
	for _, k := range w.racks {
		if off := one(r, wrong()); r.IntN(2) == 0 {
			w.say("      the clock of %s is wrong by %v", k.name, off)
			if err := k.clock.set(w.later + off); err != nil {
				return err
			}
		}
	}
	pause(ctx, 5*time.Second+upTo(r, 15*time.Second))
	return nil
}

// keepsAuthorities fails the round if it removes an active authority that no rotation is replacing.
func (w *world) keepsAuthorities(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	before, err := look(ctx, w.members()[0].admin)
	if err != nil {
		return err
	}
	if slices.ContainsFunc(before.authorities,
		func(a history.Authority) bool { return a.State != "active" && a.State != "revoked" }) {
		return nil // a rotation that was begun before ends it
	}
	w.must = append(w.must, func(ctx context.Context) error {
		after, err := look(ctx, w.members()[0].admin)
		if err != nil {
			return err
		}
		return sameActive(before.authorities, after.authorities)
	})
	return nil
}

// sameActive reports an authority that signed before and is not trusted any more.
func sameActive(before, after []history.Authority) error {
	for _, a := range before {
		if a.State != "active" {
			continue
		}
		if !slices.ContainsFunc(after,
			func(b history.Authority) bool { return a.ID == b.ID && b.State != "revoked" && b.State != "tainted" }) {
			return &violation{fmt.Sprintf("a wrong clock ended %s authority %s: there are %v", a.Kind, a.ID, after)}
		}
	}
	return nil
}

// allOffForMonths cuts the power of everything, and lets time pass.
func allOffForMonths(ctx context.Context, w *world, r *rand.Rand) error {
	off := one(r, away())
	w.say("      all machines are off for %v", off)
	w.cutMembers()
	w.cutNodes()
	return w.pass(off)
}

// pass lets time pass while no process runs that would see its clock step.
func (w *world) pass(d time.Duration) error {
	w.loseStates(w.nodes, w.racks)
	w.later += d
	w.ahead.Store(int64(w.later))
	return w.setClocks()
}

// oneOffForMonths has a member away while the others live through months, of which they see a few seconds each time.
func oneOffForMonths(ctx context.Context, w *world, r *rand.Rand) error {
	m := one(r, w.members())
	w.say("      %s is off for 160 days", m.Name)
	return w.live(ctx, 160*day, 40*day, m)
}

// live advances time in steps, and runs the cluster for a few seconds after each. The member off stays down.
func (w *world) live(ctx context.Context, d, step time.Duration, off *machine) error {
	for ; d > 0; d -= step {
		w.cutMembers()
		w.cutNodes()
		if err := w.pass(min(d, step)); err != nil {
			return err
		}
		if w.edges.upstream.over() {
			return nil // no warning was possible; settle handles the members' messages at startup
		}
		for _, o := range w.members() {
			if o != off {
				if err := w.launch(o); err != nil {
					return err
				}
			}
		}
		for _, n := range w.nodes {
			if err := w.launchAgent(n); err != nil {
				return err
			}
		}
		for _, k := range w.racks {
			if err := w.launchRack(k); err != nil {
				return err
			}
		}
		for _, o := range w.members() {
			if o != off {
				if err := w.WaitReady(ctx, o.Member); err != nil {
					return err
				}
			}
		}
		pause(ctx, 5*time.Second)
	}
	return nil
}
