package relay

import (
	"time"

	"countersign.io/countersign/identity"
)

// Rereads are counted like traffic, in a ledger of their own, because a member takes them only in a report without
// other traffic. Most workloads reread rarely, so the first reports leave almost at once.
const (
	// promptBurst is how many reports of one identity leave after promptDelay. One more is allowed each minute.
	promptBurst = 10
	promptDelay = time.Second
	// saveDelay is how long the other rereads gather before they go to the state folder. They leave with their minute.
	saveDelay = 10 * time.Second
)

// CountReread counts one delivery of a secret that no member has recorded. It waits for no disk and no member.
// For once, see identity.Flow.
func (r *Relay) CountReread(reader *identity.X509SVID, name string, version uint64, once bool) {
	id := reader.ID.String()
	l, limit, _ := r.lockLedger(id, true, true)
	if l == nil { // the agent is stopping, or has too many ledgers
		r.lost.Add(1)
		return
	}
	defer l.mu.Unlock()
	now := wall()
	l.proofs.offer(reader, r.holderName(), now)
	flow := identity.Flow{Kind: identity.TrafficReread, To: id, Secret: name, Version: version, Once: once}
	l.sums.add(identity.Traffic{Flow: flow, Count: 1, First: now.UTC(), Last: now.UTC()}, minuteOf(now))
	r.folded.Add(l.sums.fold(limit))
	if l.unsaved = true; l.gathering {
		return
	}
	l.gathering = true
	delay, prompt := saveDelay, l.prompt.Allow()
	if prompt {
		delay = promptDelay
	}
	time.AfterFunc(delay, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.gathering = false; prompt {
			l.flushTo = minuteOf(wall())
		}
		l.wake.Notify()
	})
}
