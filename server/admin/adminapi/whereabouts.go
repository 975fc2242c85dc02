package adminapi

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
)

const (
	// whereaboutsTime is how long an operator waits for a member that does not answer.
	whereaboutsTime = 2 * time.Second
	// listingTime is how long the pages of a list share one census. Each would otherwise fetch all agents again.
	listingTime = 10 * time.Second
)

// whereabouts says which agents are connected to which members. It does not change.
type whereabouts struct {
	taken   time.Duration // this member's uptime
	parties map[string]livesvids.Party
	members map[string][]string // by agent
	silent  []string            // the members that did not answer
	running time.Time           // since when all members that answered have been running
}

func (s *Service) askWhereabouts(ctx context.Context) *whereabouts {
	ctx, cancel := peers.WithinDeadline(ctx, whereaboutsTime)
	defer cancel()
	c := s.cfg.Health.Census(ctx)
	w := &whereabouts{
		taken: s.cfg.Clock.Uptime(), parties: c.Parties, members: map[string][]string{},
		silent: slices.Sorted(maps.Keys(c.Failed)), running: c.Oldest,
	}
	for _, r := range c.Reports {
		for _, p := range r.Parties {
			if p.Connected && !slices.Contains(w.members[p.ID], r.Member) {
				w.members[p.ID] = append(w.members[p.ID], r.Member)
			}
		}
	}
	return w
}

func (s *Service) whereaboutsForPage(ctx context.Context, first, last bool) *whereabouts {
	w := s.listing.Load()
	if first || w == nil || s.cfg.Clock.Uptime()-w.taken > listingTime {
		w = s.askWhereabouts(ctx)
	}
	if last {
		s.listing.CompareAndSwap(w, nil)
	} else {
		s.listing.Store(w)
	}
	return w
}

// describe replaces this member's view of the agents with the cluster's.
func (w *whereabouts) describe(agents ...*adminv1.Agent) {
	for _, a := range agents {
		p := w.parties[a.Id]
		a.Connected, a.Members = p.Connected, slices.Sorted(slices.Values(w.members[a.Id]))
		a.Version, a.Workloads, a.AckedRevision, a.AckedBundleSequence = p.Version, p.Workloads, p.Revision, p.Sequence
		a.Name, a.Address = cmp.Or(a.Name, p.Hostname), cmp.Or(p.Address, a.Address)
		switch {
		case a.Banned:
			a.State = "banned"
		case a.Connected:
			a.State = "connected"
		case len(w.silent) > 0:
			a.State, a.SilentMembers = "unknown", w.silent
		default:
			a.State = "away"
			// A member that has restarted since then may have served the agent later, and has forgotten that.
			if p.Seen.After(w.running) {
				a.DisconnectedAt = api.TimeToWire(p.Seen)
			}
		}
	}
}
