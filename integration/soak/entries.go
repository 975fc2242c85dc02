package main

import (
	"context"
	"fmt"
	"sync"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// Each agent of a rack has a workload whose entry stays as long as the run (0), and one whose entry is replaced again
// and again (1).

func (w *world) steady(ctx context.Context, agent int) error {
	who := workloadName(agent, 0)
	id := fmt.Sprintf("spiffe://%s/steady/%d", trustDomain, agent)
	if _, ok := w.write(ctx, w.members()[0].admin,
		&adminv1.Entry{SpiffeId: id, Selectors: workloadSelectors(agent, 0)}); !ok {
		return fmt.Errorf("no entry could be made for workload %s", who)
	}
	w.account.knows(who, id, true)
	return nil
}

// moving are the entries of one workload that are replaced.
type moving struct {
	mu   sync.Mutex // held while one is being replaced
	next int        // number of the next one
	live []made
}

// made holds an entry's SPIFFE ID and entry ID.
type made struct{ name, id string }

// move replaces the entry of the workload whose turn it is: half of the times the old one goes before the new one
// comes.
func (w *world) move(ctx context.Context, api adminv1.AdminClient) {
	if len(w.moving) == 0 {
		return
	}
	agent := int(w.moves.Add(1)) % len(w.moving)
	m := w.moving[agent]
	if !m.mu.TryLock() {
		return // the previous move is still running at another member
	}
	defer m.mu.Unlock()
	old := m.live
	if m.next%2 == 0 {
		w.moveAway(ctx, api, agent, m, old)
	}
	e := &adminv1.Entry{
		SpiffeId:  fmt.Sprintf("spiffe://%s/moving/%d/%d", trustDomain, agent, m.next),
		Selectors: workloadSelectors(agent, 1),
	}
	m.next++
	id, ok := w.write(ctx, api, e)
	if !ok {
		return // the old one may stay
	}
	w.account.knows(workloadName(agent, 1), e.SpiffeId, true)
	m.live = append(m.live, made{e.SpiffeId, id})
	if (m.next-1)%2 != 0 {
		w.moveAway(ctx, api, agent, m, old)
	}
}

func (w *world) moveAway(ctx context.Context, api adminv1.AdminClient, agent int, m *moving, old []made) {
	m.live = m.live[len(old):]
	for _, e := range old {
		there := w.account.doubts(e.name)
		switch w.erase(ctx, api, e.name, e.id) {
		case erased:
			w.account.knows(workloadName(agent, 1), e.name, false)
		case refused:
			if there { // else it may have been lost with the members that had it
				w.account.knows(workloadName(agent, 1), e.name, true)
			}
			m.live = append(m.live, e)
		case unsure:
			m.live = append(m.live, e)
		}
	}
}
