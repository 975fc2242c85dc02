package push

import (
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// After a taint every agent must replace all its SVIDs. One that reports any waits for its turn in the line of pace.go,
// among the minor changes, so that other changes pass it. Its turn ends when it reports that nothing tainted is left.
// The fleet so drains as fast as the members sign. An agent that gets no turn goes by the period in the bundle.

// countTainted goes by this member's bundle. A member that is behind gives no turn: it would sign the same again.
func (u *uses) countTainted(b *identity.Bundle) (n int) {
	for _, e := range b.Ending {
		if e.Tainted {
			n += int(min(u.by[e.ID].svids, maxToldOfOne))
		}
	}
	return n
}

// taintTurn is a stream's wait for a turn, or the turn itself. hub.mu guards it.
type taintTurn struct {
	weight int         // how much it counts against maxTold; 0: it neither waits nor has a turn
	limit  *time.Timer // while it has its turn
}

func (t *taintTurn) waits() bool { return t.weight > 0 && t.limit == nil }

// setTainted notes how many SVIDs an agent has yet to replace.
func (h *hub) setTainted(s *Session, svids int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if _, ok := h.sessions[s]; !ok {
		return
	}
	if t := &s.place.taint; svids == 0 {
		h.endTurn(s)
	} else if t.limit == nil {
		t.weight = min(svids, maxToldOfOne, s.holding+1) // its workloads and itself, whatever it claims
		h.lineUp(s)
	}
	h.tellNext()
}

// beginTurn gives the stream its turn if it waits for one. The caller holds mu.
func (h *hub) beginTurn(s *Session) {
	t := &s.place.taint
	if !t.waits() {
		return
	}
	h.line.told += t.weight
	var limit *time.Timer
	limit = time.AfterFunc(toldFor, func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		if t.limit == limit {
			h.endTurn(s)
			h.tellNext()
		}
	})
	t.limit = limit

	// The turn brings the bundle, because this member's state has a taint before the hub announces it. An agent that
	// does not know the taint yet would replace nothing, and would get no second turn.
	s.post(func(m *mail) { m.turn, m.bundles = true, true })
}

// followTaints takes the bundle by which an agent's SVIDs were just counted. If it has a new taint, all turns and waits
// end, because they were counted without that taint. Their agents are sent the bundle, and acknowledging it puts them
// back in line with their new counts.
//
// Agents whose turn ends here finish their renewals uncounted, so other changes of the bundle must leave turns alone.
func (h *hub) followTaints(b *identity.Bundle) {
	h.mu.Lock()
	defer h.mu.Unlock()

	known := len(h.tainted)
	for _, e := range b.Ending {
		if _, jwt := b.JWT[e.ID]; e.Tainted && !jwt && !slices.Contains(h.tainted, e.ID) {
			h.tainted = append(h.tainted, e.ID)
		}
	}
	if len(h.tainted) == known {
		return
	}

	for s := range h.sessions {
		if s.place.taint.weight > 0 {
			h.endTurn(s)
			s.post(func(m *mail) { m.turn, m.bundles = false, true })
		}
	}
	h.tellNext()
}

// endTurn ends the stream's turn, or its wait. The caller holds mu, and calls tellNext.
func (h *hub) endTurn(s *Session) {
	t := &s.place.taint
	if t.limit != nil {
		t.limit.Stop()
		h.line.told -= t.weight
	}
	*t = taintTurn{}
}
