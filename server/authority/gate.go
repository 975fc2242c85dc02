package authority

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/audit/nodenames"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/authority/rollout"
)

// A gate guards an authority's next state. A key does not sign before every party that must trust it has it, and stays
// trusted while a valid SVID depends on it. A condition that cannot be verified counts as not met.

// ackSettle is the least delay between the last acknowledgement and activation. An acknowledgement means that the agent
// has forwarded the bundle, not that every workload has read it.
const ackSettle = 5 * time.Second

// publishing names the wait for the holders that never report what they have.
const publishing = "publishing"

// maxNamed is how many waiters a message names.
const maxNamed = 100

// gate lists the parties that a step waits for.
type gate struct {
	ready, total int
	svids        uint64
	waiting      []waiter
	at           time.Time // when it was evaluated, by this member's clock
	// timed says that the gate skipped a party because, by that clock, the reason to wait has expired.
	timed bool
	// skipsAbsent says that the absent waiters no longer hold up the step: see absenceDeadline.
	skipsAbsent bool
	// renewed names the waiters that are ACME accounts whose clients have all downloaded new certificates.
	renewed []string
	// relaying names the waiters that are connected downstream clusters. Those pass a bundle on at once, but
	// acknowledge it only after their own wait for holders that never report.
	relaying []string
	agents   []identity.Agent // all that were considered, for their names
	// memberNames cannot stand for agents, because --ignore takes such a name for the member.
	memberNames []string
	leader      *presence.Report // see presence.Result.Leader
}

type waiter struct {
	name, because string
	until         time.Time // when the wait expires; zero: never
	member        bool      // a member on the list that does not answer or is behind, or the members' upload
	moves         bool      // an agent that may be between two members: see ackedSince
	absent        bool      // it cannot be reached, or is a downstream cluster, which waits for its own parties
}

func (g *gate) wait(until time.Time, name, because string, args ...any) {
	g.total++
	g.waiting = append(g.waiting, waiter{name: name, because: fmt.Sprintf(because, args...), until: until})
}

func (g *gate) pass() { g.ready, g.total = g.ready+1, g.total+1 }

func (g *gate) waitMember(name, because string, args ...any) {
	g.wait(time.Time{}, name, because, args...)
	g.waiting[len(g.waiting)-1].member = true
}

// waitAgent waits for an agent's acknowledgement. A new stream has none yet, and an older one may be gone already.
func (g *gate) waitAgent(p livesvids.Party, name, because string, args ...any) {
	g.wait(time.Time{}, name, because, args...)
	g.waiting[len(g.waiting)-1].moves = !p.Connected || p.Sequence == 0
}

// markAbsent marks the waiter that was added last.
func (g *gate) markAbsent() { g.waiting[len(g.waiting)-1].absent = true }

// lacksMember reports whether a member is waited for.
func (g *gate) lacksMember() bool {
	return slices.ContainsFunc(g.waiting, func(w waiter) bool { return w.member })
}

// ignoring returns the gate without the named waiters.
func (g gate) ignoring(names []string) gate {
	before := len(g.waiting)
	g.waiting = slices.DeleteFunc(slices.Clone(g.waiting), func(w waiter) bool {
		return slices.Contains(names, w.name)
	})
	g.ready += before - len(g.waiting)
	return g
}

func (g *gate) open() bool { return len(g.waiting) == 0 }

// names returns the names of the first maxNamed waiters.
func (g *gate) names() []string {
	var out []string
	for _, w := range g.waiting[:min(len(g.waiting), maxNamed)] {
		out = append(out, w.name)
	}
	if more := len(g.waiting) - len(out); more > 0 {
		out = append(out, fmt.Sprintf("and %d more", more))
	}
	return out
}

// describe names the first few waiters, with their reasons.
func (g *gate) describe() string {
	var why []string
	for _, w := range g.toWire().Waiting[:min(len(g.waiting), 5)] {
		why = append(why, waiterName(w)+" ("+w.Because+")")
	}
	return strings.Join(why, "; ")
}

// waiterName returns how a message calls a waiter.
func waiterName(w *adminv1.Gate_Waiting) string {
	if w.AgentName != "" {
		return "agent " + w.AgentName
	}
	return w.Name
}

func (g *gate) waiterToWire(w waiter, names *nodenames.Index) *adminv1.Gate_Waiting {
	out := &adminv1.Gate_Waiting{Name: w.name, Because: w.because, Until: api.TimeToWire(w.until)}
	if name := names.Name(w.name); !slices.Contains(g.memberNames, name) {
		out.AgentName = name
	}
	return out
}

func (g *gate) toWire() *adminv1.Gate {
	names := nodenames.Among(g.agents)
	slices.SortFunc(g.waiting, func(a, b waiter) int { return cmp.Compare(a.name, b.name) })
	out := &adminv1.Gate{Ready: uint32(g.ready), Total: uint32(g.total), Svids: g.svids, Open: g.open()}
	for _, w := range g.waiting {
		if len(out.Waiting) == maxNamed {
			out.More = uint32(len(g.waiting) - maxNamed)
			break
		}
		out.Waiting = append(out.Waiting, g.waiterToWire(w, names))
	}
	return out
}

// bundleGate waits for the parties that lack the bundle with this sequence. For a disconnected agent, it is enough to
// hold the root that a renewal keeps.
//
// A downstream cluster acknowledges a bundle even if it leaves the ML-DSA keys out, as does one whose release knows no
// ML-DSA. A change to ML-DSA therefore also waits until that cluster says that it has followed. No other rotation needs
// to, because a cluster that has the active ML-DSA key takes the next one too (see takesPostQuantum), and one that
// lacks it loses nothing.
func (s *Gates) bundleGate(c presence.Result, sequence uint64, root rollout.KeptRoot, changeTo identity.Algorithm,
	now time.Time) gate {
	g := gate{at: now, leader: c.Leader}
	g.members(c, func(r presence.Report) string {
		if r.Sequence < sequence {
			return fmt.Sprintf("the member does not have the new bundle yet (has sequence %d, needs %d)",
				r.Sequence, sequence)
		}
		if r.NoKey != "" {
			return "the member cannot use the new authority's key: " + r.NoKey
		}
		return ""
	})
	behind := func(p livesvids.Party) string {
		if p.Sequence < sequence {
			return fmt.Sprintf("the new bundle is not acknowledged yet (has sequence %d, needs %d)",
				p.Sequence, sequence)
		}
		return ""
	}
	g.agents = s.cfg.Holders.Agents()
	superseded := node.Superseded(g.agents)
	for _, rec := range g.agents {
		p, known := c.Parties[rec.ID]
		switch {
		case p.Connected && behind(p) == "":
			g.pass()
		case p.Connected:
			g.waitAgent(p, rec.ID, "%s", behind(p))
		case superseded[rec.ID]: // the gate waits for the machine's later record instead
		case known && behind(p) == "", root.HeldBy(rec, p):
			// The machine left with all that it needs. In a large fleet, one has always left within the last day.
			g.pass()
		case s.agentExpired(c, rec, p, now):
			g.timed = true
		case known:
			g.waitAgent(p, rec.ID, "the agent has not been connected to any member since %s",
				p.Seen.UTC().Format(time.RFC3339))
			g.markAbsent()
		default:
			g.wait(time.Time{}, rec.ID, "the agent is not connected to any member")
			g.markAbsent()
		}
	}
	for _, id := range g.below(s, now) {
		p := c.Parties[id]
		why := behind(p)
		if changeTo.PostQuantum() && !p.PostQuantum {
			why = "the downstream cluster has not changed to ML-DSA yet. Start the same change there"
		}

		switch {
		case !p.Connected:
			g.wait(time.Time{}, id, "the downstream cluster is not connected")
			g.markAbsent()
		case why != "":
			g.wait(time.Time{}, id, "%s", why)
			g.markAbsent()
			g.relaying = append(g.relaying, id)
		default:
			g.pass()
		}
	}
	return g
}

// ackGateOf waits for the parties that lack the bundle with a prepared authority.
func (s *Gates) ackGateOf(ctx context.Context, a *identity.Authority, r *identity.Rotation) gate {
	now := s.cfg.Now()
	c := s.cfg.Census.Take(ctx, a.Kind, a.ID)
	// Settling follows those who count.
	g := s.bundleGate(c, a.Sequence, s.cfg.Holders.KeptRoot(a), r.Algorithm, now).of(r)
	prepared, watched := s.cfg.Clock.EventTime("prepared "+a.ID, a.PreparedAt, now)
	if _, ok := s.cfg.Holders.Upstream(); ok && a.Kind == identity.AuthorityJWT { // it signs an X.509 authority itself
		patience := defaultAckDeadline
		if r.Algorithm.PostQuantum() { // the upstream cluster holds the key back until its admin follows
			patience = max(patience, r.AckDeadline)
		}
		g.upstream(c.Parties[rollout.UpstreamParty], a.Sequence, prepared.Add(patience))
	}
	s.waitForDatabases(&g, a)
	since := s.ackedSince(a, &g, now)
	if prepared.After(since) {
		since = prepared
	}
	if at := since.Add(s.cfg.Settle); now.Before(at) {
		g.wait(at, "settling", "workloads need time to load the new bundle")
	}
	if fetched := c.Parties[rollout.UpstreamParty].Until; !fetched.IsZero() && !r.Compromised {
		g.after(times.Earlier(fetched, prepared.Add(defaultAckDeadline)), now, rollout.UpstreamParty,
			"the upstream cluster's federated trust domains and OIDC consumers need time to fetch the new key")
	}
	if why := s.cfg.SPIRELacks(a); why != "" { // no ordinary deadline ends this wait: every call would fail
		g.waitMember("spire", "%s", why)
	}
	published := prepared
	if a.Kind == identity.AuthorityJWT && s.cfg.Uploaded != nil {
		age, err := s.cfg.Uploaded(a.ID)
		if err != nil { // as for a member, an ordinary deadline does not end this wait: every token would be refused
			g.waitMember("oidc.publish", "the bucket does not have the new key: %v", err)
		} else {
			published = times.Later(prepared, now.Add(-age))
		}
	}
	if !a.PreparedAt.IsZero() {
		if ahead, who := s.fetchTime(a.Kind, s.cfg.Holders.BringsRoot(a)); ahead > 0 {
			if at := published.Add(ahead); now.Before(at) {
				g.wait(at, publishing,
					"%s and other clients that poll the published bundle or keys need time to fetch them", who)
				// An upload that came late must not use up the deadline.
				g.waiting[len(g.waiting)-1].member = published.After(prepared)
			} else {
				g.timed = g.timed || !watched
			}
		}
	}
	return g.of(r)
}

// upstream waits until the upstream cluster publishes a new JWT key. The wait expires even if the rotation has no
// deadline, because a downstream cluster must keep working while it is disconnected.
func (g *gate) upstream(p livesvids.Party, sequence uint64, until time.Time) {
	switch {
	case p.Sequence >= max(1, sequence):
		g.pass()
	case p.Connected:
		g.after(until, g.at, rollout.UpstreamParty, "the upstream cluster has not published the new key yet")
	default:
		g.after(until, g.at, rollout.UpstreamParty,
			"the upstream cluster is not connected, and would reject JWT-SVIDs from the new key")
	}
}

// after adds a wait that expires at the given time, unless that is zero or past.
func (g *gate) after(at, now time.Time, name, because string) {
	if now.Before(at) {
		g.wait(at, name, "%s", because)
	} else if !at.IsZero() {
		g.timed = true
	}
}

// members adds every member to the gate. lacks returns why a member is not ready.
func (g *gate) members(c presence.Result, lacks func(presence.Report) string) {
	for id, err := range c.Failed {
		g.memberNames = append(g.memberNames, id)
		why := err.Error()
		if errors.Is(err, identity.ErrUnavailable) { // the text may be gRPC's account of a broken connection
			why = `it does not answer. Check it with "countersign cluster status"`
		}
		g.waitMember(id, "cannot get the member's status: %s", why)
		g.markAbsent()
	}
	for _, r := range c.Reports {
		g.memberNames = append(g.memberNames, r.Member)
		if why := lacks(r); why != "" {
			g.waitMember(r.Member, "%s", why)
		} else {
			g.pass()
		}
	}
}

// agentExpired reports whether all SVIDs of an agent must have expired: every member has been running for the longest
// SVID lifetime, and none has seen the agent in that time.
func (s *Gates) agentExpired(c presence.Result, rec identity.Agent, p livesvids.Party, now time.Time) bool {
	last := rec.AttestedAt
	if p.Seen.After(last) {
		last = p.Seen
	}
	if c.Oldest.After(last) {
		last = c.Oldest
	}
	return len(c.Failed) == 0 && now.Sub(last) > livesvids.GoneAfter
}

// below are the SPIFFE IDs of the entries that are marked downstream.
func (g *gate) below(s *Gates, now time.Time) []string {
	ids, expired := s.cfg.Holders.Downstreams(now)
	g.timed = g.timed || expired
	return ids
}

// useGate waits for the parties that hold valid SVIDs under a retired authority.
func (s *Gates) useGate(ctx context.Context, a *identity.Authority) gate {
	now := s.cfg.Now()
	g := gate{at: now}
	if !now.Before(a.NotAfter) { // no SVID outlives its authority, so no member needs to be asked
		g.timed = true
		return g
	}
	c := s.cfg.Census.Take(ctx, a.Kind, a.ID)
	// SVIDs of entries expire by bound, because a partitioned member signs for MaxStaleness at most. One that is cut
	// off together with the leader signs a lease longer; those SVIDs may lose their last five seconds.
	longest := s.cfg.Ledger.LongestTTL(a.Kind)
	for _, r := range c.Reports {
		longest = max(longest, r.Longest)
	}
	retired, _ := s.cfg.Clock.EventTime("retired "+a.ID, a.RetiredAt, now)
	signed := retired.Add(s.cfg.MaxStaleness)
	bound := signed.Add(longest)
	// All SVIDs expire by end, including minted ones and those of deleted entries.
	end := signed.Add(identity.MaxX509TTL)
	// Only ACME certificates can last longer, and only members know of them.
	lifetime := max(identity.MaxX509TTL, c.LongestACME)
	last := signed.Add(lifetime)
	g.members(c, func(r presence.Report) string {
		if r.Signs == a.ID {
			return "the member still signs with the old authority"
		}
		return ""
	})
	for _, r := range c.Reports {
		// a clock that was ahead does not make it last longer
		until := times.Earlier(r.Until, last.Add(livesvids.MaxAhead))
		because := "the member signed SVIDs that may still be valid and that no agent tracks, such as JWT-SVIDs, " +
			"minted SVIDs or ACME certificates"
		// It may have minted something before Since.
		if unknown := times.Earlier(r.Since, signed).Add(lifetime); !r.Since.IsZero() && !unknown.Before(until) {
			until = unknown
			because = "the member has no record of its earlier SVIDs (for example after a restore), so the longest " +
				"SVID lifetime must pass. A rotation can stop waiting sooner with \"countersign bundle change " +
				"--use-deadline\""
		}
		g.after(until, now, r.Member, because)
	}
	if a.Kind == identity.AuthorityX509 {
		g.agents = s.cfg.Holders.Agents()
		for _, rec := range g.agents {
			s.agentUse(&g, c, rec, longest, bound, end, now)
		}
		s.goneUses(&g, c, bound, now)
		s.acmeUses(ctx, &g, c, a.ID, last)
	}
	for _, id := range g.below(s, now) {
		switch p := c.Parties[id]; {
		case a.Kind == identity.AuthorityJWT: // it has keys of its own
		case !p.Connected:
			g.wait(time.Time{}, id, "the downstream cluster is not connected")
		case !p.ReportsUse:
			g.wait(time.Time{}, id,
				"the downstream cluster has not reported whether it has SVIDs from the old authority")
		case p.SVIDs > 0:
			g.wait(time.Time{}, id, "the downstream cluster still has valid SVIDs from the old authority")
		default:
			g.pass()
		}
	}
	return g
}

// longestPoll bounds rotatePoll and a lull together.
const longestPoll = 10 * time.Second

// lull is how much longer than rotatePoll the next census may wait. A census costs by the size of the fleet, and a
// large fleet drains for longer, so a fixed period would cost by its square. After a taint, three members replace about
// a tenth of the SVIDs in that time. In a small fleet no agent can cause a lull by what it reports.
func (g *gate) lull() time.Duration {
	const perSVID, perParty = 100 * time.Microsecond, 2 * time.Millisecond
	bySVIDs := time.Duration(min(g.svids, uint64(longestPoll/perSVID))) * perSVID
	return max(min(bySVIDs, time.Duration(g.total)*perParty)-rotatePoll, 0)
}

// settledUseGate is useGate for a rotation, which would otherwise revoke within a second of the last renewal. An agent
// stops counting an SVID once it has sent the next, but a program that reads files presents the old one a little
// longer. A tainted authority gets no such grace, and a new leader knows only what it has seen itself.
func (s *Gates) settledUseGate(ctx context.Context, a *identity.Authority) gate {
	g := s.useGate(ctx, a)
	if a.State != identity.AuthorityRetiring || a.Kind != identity.AuthorityX509 {
		return g
	}
	if at := s.lastHeld(a, g).Add(s.cfg.Settle); g.at.Before(at) && g.open() {
		g.wait(at, "settling", "workloads need time to load their new SVIDs")
	}
	return g
}

func (s *Gates) agentUse(g *gate, c presence.Result, rec identity.Agent, longest time.Duration,
	bound, end, now time.Time) {
	p, known := c.Parties[rec.ID]
	until := times.Earlier(p.Until, end)
	if !rec.FirstAt.IsZero() { // an earlier process of the agent may have handed out SVIDs that this one does not know
		until = times.Later(until, times.Earlier(rec.AttestedAt.Add(longest), bound))
	}
	if now.Before(end) { // or an agent that lies would keep the time to settle from ever passing
		g.svids += uint64(p.SVIDs)
	}
	switch {
	// all SVIDs expire by end, whatever the agent reports
	case p.Connected && p.ReportsUse && p.SVIDs > 0 && now.Before(end):
		g.wait(end, rec.ID, "the agent still has %s from the old authority", prose.Count(p.SVIDs, "SVID", "SVIDs"))
	case p.Connected && p.ReportsUse && now.Before(until):
		g.wait(until, rec.ID, "workloads may still have old SVIDs, if they fetched one and disconnected, or if the "+
			"agent restarted without its state directory")
	case p.Connected && p.ReportsUse, !now.Before(bound), s.agentExpired(c, rec, p, now):
		g.timed = g.timed || !p.Connected || !p.ReportsUse || p.SVIDs > 0 || !until.IsZero()
		g.pass()
	case p.Connected:
		g.wait(bound, rec.ID, "the agent has not reported whether it has SVIDs from the old authority")
	case known:
		g.wait(bound, rec.ID, "the agent has not been connected to any member since %s",
			p.Seen.UTC().Format(time.RFC3339))
	default:
		g.wait(bound, rec.ID, "the agent is not connected to any member")
	}
}

// goneUses waits for evicted agents. Unlike a banned agent's SVIDs, theirs should work until they expire.
func (s *Gates) goneUses(g *gate, c presence.Result, bound, now time.Time) {
	for id, p := range c.Parties {
		if _, ok := s.cfg.State.Agent(id); ok || now.Sub(p.Seen) > livesvids.GoneAfter {
			continue
		}
		if parsed, err := spiffeid.FromString(id); err != nil || identity.RoleOf(parsed) != identity.RoleAgent {
			continue
		}
		g.after(bound, now, id, "the agent was evicted, and its workloads may still hold old SVIDs")
	}
}
