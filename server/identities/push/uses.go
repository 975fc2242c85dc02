package push

import (
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/authority/livesvids"
)

// use is an agent's reported use of one authority.
type use struct {
	svids uint32
	until time.Time
}

// uses is an agent's last report of the SVIDs that it handed out.
type uses struct {
	reportsUse bool
	by         map[string]use
	since      time.Time // it does not know the SVIDs from before this time; zero: it knows all
	tainted    int       // how many it wants a turn to replace
}

// departure is what a member remembers of an agent whose last stream has ended.
type departure struct {
	at       time.Time
	sequence uint64 // the bundle that it had acknowledged
}

func (s *Session) departure(now time.Time) departure {
	_, sequence := s.acked()
	return departure{at: now, sequence: sequence}
}

// Parties lists the agents that this member knows of, connected or not. It lists each connected process of an agent.
func (h *hub) Parties(authority string, longest time.Duration, now time.Time) []livesvids.Party {
	h.mu.Lock()
	defer h.mu.Unlock()
	steady := h.steady()
	maps.DeleteFunc(h.seen, func(_ string, d departure) bool { return steady.Sub(d.at) > livesvids.GoneAfter })
	for id, all := range h.displaced {
		all = slices.DeleteFunc(all, func(d displaced) bool { return steady.Sub(d.at) > displacedFor })
		if h.displaced[id] = all; len(all) == 0 {
			delete(h.displaced, id)
		}
	}
	out := make([]livesvids.Party, 0, len(h.byAgent)+len(h.seen))
	for id, sessions := range h.byAgent {
		if access.IsPodID(id) { // the ledger covers agentless pods
			continue
		}
		for _, d := range h.displaced[id] {
			if !slices.ContainsFunc(sessions, func(x *Session) bool { return x.instance == d.session.instance }) {
				sessions = append([]*Session{d.session}, sessions...)
			}
		}
		first := len(out)
		for _, x := range sessions { // the newest last
			p := x.party(authority, longest, now)
			if i := slices.IndexFunc(out[first:], func(o livesvids.Party) bool {
				return o.Instance == p.Instance
			}); i < 0 {
				out = append(out, p)
			} else {
				p.Sequence = max(p.Sequence, out[first+i].Sequence) // a process never loses a bundle
				out[first+i] = p
			}
		}
	}
	for id, d := range h.seen {
		if len(h.byAgent[id]) == 0 {
			out = append(out, livesvids.Party{ID: id, Seen: now.Add(d.at.Sub(steady)), Sequence: d.sequence})
		}
	}
	return out
}

// Lacking lists the connected agents and sidecars that do not say that they and their proxies can use an algorithm.
func (h *hub) Lacking(alg identity.Algorithm) (out []livesvids.Party) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for id, sessions := range h.byAgent {
		for _, s := range sessions {
			s.mu.Lock()
			proxy := s.enforced.proxyLacks[alg]
			s.mu.Unlock()
			if proxy != "" || slices.Contains(s.lacks, alg) {
				out = append(out, livesvids.Party{ID: id, Connected: true, Version: s.version, Proxy: proxy})
			}
		}
	}
	return out
}

// party describes the process behind a stream. The caller holds hub.mu.
func (s *Session) party(authority string, longest time.Duration, now time.Time) livesvids.Party {
	u := s.lastUses()
	p := livesvids.Party{
		ID: s.agentID, Connected: true, Seen: now, Version: s.version, Workloads: uint32(s.holding),
		Hostname: s.hostname, Address: s.caller.IP(), Instance: s.instance,
		ReportsUse: u.reportsUse, SVIDs: u.by[authority].svids, Until: u.by[authority].until,
	}
	p.Revision, p.Sequence = s.acked()
	p.ClaimedSequence, p.ClaimedMark = s.claimedSequence.Load(), s.claimedMark
	if end := u.since.Add(longest); !u.since.IsZero() && end.After(p.Until) {
		p.Until = end
	}
	return p
}

const (
	// displacedFor is longer than an agent's pause between two attempts to connect.
	displacedFor = 2 * time.Minute
	maxDisplaced = 64 // of one agent
)

// displaced is a process that has lost its stream to MaxSessions. It will be back, so rotations still count it.
type displaced struct {
	session *Session // a copy without workloads
	at      time.Time
}

// noteDisplaced remembers a stream that is about to be replaced. The caller holds h.mu.
func (h *hub) noteDisplaced(s *Session) {
	if s.instance == "" {
		return
	}
	kept := &Session{
		agentID: s.agentID, version: s.version, hostname: s.hostname, instance: s.instance, caller: s.caller,
		uses: s.lastUses(),
	}
	kept.ackedRev, kept.ackedSeq = s.acked()
	all := slices.DeleteFunc(h.displaced[s.agentID], func(d displaced) bool { return d.session.instance == s.instance })
	h.displaced[s.agentID] = append(all[max(0, len(all)+1-maxDisplaced):], displaced{kept, h.steady()})
}

func (s *Session) setUses(u uses) (before uses) {
	s.mu.Lock()
	defer s.mu.Unlock()
	before, s.uses = s.uses, u
	return before
}

func (s *Session) lastUses() uses {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.uses
}
