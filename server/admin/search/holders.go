package search

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
)

type holder = adminv1.IdentityHolder

// heldID is a SPIFFE ID for which a workload has an X.509-SVID.
type heldID struct {
	id      string
	expires time.Time // zero: its agent does not tell
}

// heldIDs returns those of a workload's IDs that one of the entries of its SVIDs gives. An ID that it is entitled to
// but has not fetched is left out.
func (s *Service) heldIDs(w livesvids.Workload) (held []heldID) {
	for _, id := range s.idsOf(w) {
		var literal, possible []livesvids.SVID
		for _, svid := range w.SVIDs {
			e, found := s.cfg.State.Entry(svid.Entry)
			switch {
			case found && e.SPIFFEID == id:
				literal = append(literal, svid)
			case !found || mayGive(e.SPIFFEID, e.Selectors, id): // a default ID has no entry
				possible = append(possible, svid)
			}
		}
		if len(literal) > 0 {
			possible = literal
		}
		if len(possible) > 0 {
			first := slices.MinFunc(possible, func(a, b livesvids.SVID) int { return a.NotAfter.Compare(b.NotAfter) })
			held = append(held, heldID{id, first.NotAfter})
		}
	}
	return held
}

// earlierTimestamp returns the earlier of two times, of which either may be absent.
func earlierTimestamp(a, b *timestamppb.Timestamp) *timestamppb.Timestamp {
	if a == nil || (b != nil && b.AsTime().Before(a.AsTime())) {
		return b
	}
	return a
}

// firstToExpire sorts holders, and drops those for which an answer has no room.
func firstToExpire(all []*holder) []*holder {
	slices.SortFunc(all, func(a, b *holder) int {
		return cmp.Or(trueFirst(a.ExpiresAt != nil, b.ExpiresAt != nil),
			a.ExpiresAt.AsTime().Compare(b.ExpiresAt.AsTime()), strings.Compare(a.Agent, b.Agent),
			slices.Compare(a.Selectors, b.Selectors))
	})
	return all[:min(len(all), maxItems)]
}

// ownHolders lists the workloads of this member's agents that hold an ID.
func (s *Service) ownHolders(ctx context.Context, id string) (first []*holder, total uint32) {
	// Most workloads are ruled out by their entries, which is much cheaper than finding their IDs.
	fits := map[string]bool{}
	mayHaveID := func(svid livesvids.SVID) bool {
		if _, known := fits[svid.Entry]; !known {
			e, found := s.cfg.State.Entry(svid.Entry)
			fits[svid.Entry] = !found || mayGive(e.SPIFFEID, e.Selectors, id)
		}
		return fits[svid.Entry]
	}

	for w := range s.cfg.Agents.Workloads("") {
		if ctx.Err() != nil {
			break
		}
		if !slices.ContainsFunc(w.SVIDs, mayHaveID) {
			continue
		}
		for _, held := range s.heldIDs(w) {
			if held.id != id {
				continue
			}
			total++
			first = append(first, &holder{
				Agent: w.Agent, AgentName: w.Hostname, Selectors: api.SelectorsToWire(w.Selectors),
				ExpiresAt: api.TimeToWire(held.expires),
			})
		}
		if len(first) > 2*maxItems {
			first = firstToExpire(first)
		}
	}
	return firstToExpire(first), total
}

// holdersOf asks all members for the workloads and the ACME clients that hold an ID.
func (s *Service) holdersOf(ctx context.Context, id string) (all []*holder, gaps []string, _ error) {
	total := 0
	gaps, err := s.askShares(ctx, &memberv1.ShareRequest{HoldersOf: id}, func(p *share) {
		all = append(all, p.HoldersOf...)
		total += int(p.HoldersTotal)
	})
	if err != nil {
		return nil, nil, err
	}

	if slices.ContainsFunc(s.cfg.State.ACMEAccounts(), func(a identity.ACMEAccount) bool { return a.SPIFFEID == id }) {
		byID, missing := s.cfg.ACME(ctx)
		gaps = append(gaps, missing...)
		for _, h := range byID[id] {
			total++
			all = append(all, &holder{
				Selectors: []string{"acme:account:" + h.Account, "acme:client:" + h.Client},
				ExpiresAt: api.TimeToWire(h.NotAfter),
			})
		}
	}

	all = firstToExpire(all)
	if total > len(all) {
		gaps = append(gaps, fmt.Sprintf("only %d of %d holders are listed", len(all), total))
	}
	return all, gaps, nil
}

// addAgents lists the agent with the ID and those of its holders, and gives the holders their agents' names.
func (s *Service) addAgents(d *description) {
	ids := []string{d.Id}
	for _, h := range d.Holders {
		if a, ok := s.cfg.State.Agent(h.Agent); ok {
			h.AgentName = identity.AgentName(a.Name, a.KubeNode, a.CommonName(), h.AgentName)
			ids = append(ids, a.ID)
		}
	}

	slices.Sort(ids)
	for _, id := range slices.Compact(ids) {
		if a, ok := s.cfg.State.Agent(id); ok {
			d.Agents = append(d.Agents, api.AgentToWire(a))
		}
	}
}
