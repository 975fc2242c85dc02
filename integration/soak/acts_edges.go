package main

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"
)

// edgeActs affect the cluster's external services. They are drawn apart from the others, so that a seed's choices among
// those stay as they are.
func edgeActs() []act {
	partners := func(away bool) func(*world) bool {
		return func(w *world) bool { return len(w.edges.partnersThat(away)) > 0 }
	}
	return []act{
		{
			name: "until-something-ends", weight: 6, alone: true, do: untilSomethingEnds,
			may: func(w *world) bool { return w.edges.next() != nil },
		},
		{name: "partner-changes-its-root", weight: 2, calm: true, do: partnerChangesItsRoot, may: partners(false)},
		{name: "partner-leaves", weight: 2, alone: true, do: partnerLeaves, may: partners(false)},
		{name: "partner-returns", weight: 3, do: partnerReturns, may: partners(true)},
		{
			name: "collector-leaves", weight: 2, calm: true, do: collectorLeaves,
			may: func(w *world) bool { return !w.edges.collector.away() },
		},
		{
			name: "collector-returns", weight: 4, calm: true, do: collectorReturns,
			may: func(w *world) bool { return w.edges.collector.away() },
		},
		{
			name: "collector-refuses-members", weight: 2, calm: true, do: collectorRefuses,
			may: func(w *world) bool { return !w.edges.collector.away() },
		},
		{
			name: "upstream-loses-its-key", weight: 2, calm: true, do: upstreamLosesItsKey,
			may: func(w *world) bool { return w.edges.upstream != nil },
		},
	}
}

// seldom is the longest stretch for which everything is off while months pass.
const seldom = 80 * day

// untilSomethingEnds advances time until an external certificate nears its expiry. The members must warn of it, and the
// expiry must have no visible effect.
func untilSomethingEnds(ctx context.Context, w *world, r *rand.Rand) error {
	c := w.edges.next()
	w.say("      %v pass: %s nears its end", c.due.Sub(w.now()).Round(day), c.what)
	if err := w.live(ctx, c.due.Sub(w.now())+time.Hour, seldom, nil); err != nil {
		return err
	}
	if err := w.settle(ctx); err != nil {
		return err
	}
	if left := c.hurts.Sub(w.now()); left > 0 && r.IntN(2) == 0 {
		return w.live(ctx, left+time.Hour, seldom, nil)
	}
	return nil
}

func (e *edges) partnersThat(areAway bool) (out []*partner) {
	for _, p := range e.partners {
		if (p.server == nil) == areAway {
			out = append(out, p)
		}
	}
	return out
}

func partnerChangesItsRoot(ctx context.Context, w *world, r *rand.Rand) error {
	return one(r, w.edges.partnersThat(false)).nextRoot(ctx)
}

// partnerLeaves takes a partner down for the next rounds, and in half of the cases for months.
func partnerLeaves(ctx context.Context, w *world, r *rand.Rand) error {
	p := one(r, w.edges.partnersThat(false))
	p.leave()
	p.absence = p.unread("is away", "", nil)
	if r.IntN(2) == 0 {
		return w.live(ctx, time.Duration(30+r.IntN(150))*day, seldom, nil)
	}
	return nil
}

// partnerReturns brings a partner back. In half of the cases it was reinstalled with unknown keys.
func partnerReturns(ctx context.Context, w *world, r *rand.Rand) error {
	p := w.edges.partnersThat(true)[0]
	if r.IntN(2) == 0 {
		return p.back()
	}
	p.mu.Lock()
	p.roots, p.first = nil, p.first-100 // its bundle's sequence restarts too
	p.sequence = p.first
	p.mu.Unlock()
	w.say("      %s was set up anew", p.td)
	p.unread("was set up anew", "countersign federation update", p.read)
	return errors.Join(p.newRoot(), p.back())
}

func (p *partner) back() error {
	p.absence.mended = true
	return p.come()
}

func collectorLeaves(_ context.Context, w *world, _ *rand.Rand) error {
	c := w.edges.collector
	c.leave()
	c.absence = c.unsent("is away", nil)
	return nil
}

func collectorReturns(_ context.Context, w *world, _ *rand.Rand) error {
	return w.edges.collector.back()
}

func (c *collector) back() error {
	c.absence.mended = true
	return c.come()
}

// collectorRefuses changes the collector's client CA, so that it refuses the members until they get new certificates.
func collectorRefuses(_ context.Context, w *world, _ *rand.Rand) error {
	c := w.edges.collector
	c.unsent("refuses the members", func(context.Context) error { return c.admit() })
	return c.replaceClients()
}

func upstreamLosesItsKey(_ context.Context, w *world, _ *rand.Rand) error {
	return w.edges.upstream.lose()
}

// finish brings everything back up, and compares the collector's records with the members'.
func (w *world) finish(ctx context.Context) error {
	for _, p := range w.edges.partnersThat(true) {
		if err := p.back(); err != nil {
			return err
		}
	}
	if c := w.edges.collector; c.away() {
		if err := c.back(); err != nil {
			return err
		}
	}
	for _, m := range w.machines { // a removed member sends its remaining records once it has rejoined
		if !m.in {
			if err := w.empty(ctx, m); err != nil {
				return err
			}
			m.in = true
		}
	}
	if err := w.settle(ctx); err != nil {
		return err
	}
	return w.edges.collector.complete(ctx)
}
