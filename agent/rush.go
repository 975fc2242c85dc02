package agent

import (
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// After an outage of all members every agent returns, and members answer slowly until that rush is over. An agent that
// takes a slow member for a dead one repeats its handshake at the next member. If thousands do so, the rush never ends.

// maxSlack bounds how much longer than usual a member may take to answer during a rush.
const maxSlack = 20 * time.Second

// slackShare divides the time until a deadline. A call and its probe each get the slack, which leaves half of the time
// for another member.
const slackShare = 4

// returnTime is how long the members need to admit all agents of the cluster.
func (a *Agent) returnTime() time.Duration {
	return min(time.Duration(a.fleet.Load())*perAgent, maxFleetBackoff)
}

// untilNextRound is how long to wait after so many failed rounds. In a long outage of a large cluster each agent tries
// once per returnTime, always at its own moment, so the members see an even rate whenever they return. Random waits
// below the same limit would bring a third more agents per second at first.
func (a *Agent) untilNextRound(rounds int) time.Duration {
	wait, period := a.backoff(rounds), a.returnTime()
	if period <= maxBackoff || wait < period/2 {
		return wait
	}
	return period - time.Since(a.slot)%period
}

// expectMove notes that the other members will be slow while they admit the agents of a lost one. That member is tried
// last, so the slack delays a failover only if a second one is frozen.
func (l *link) expectMove(all time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.extendRush(all / 2)
}

// expectRush notes that members will be slow for d, if the agent returns from an outage.
func (l *link) expectRush(d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.reason != nil {
		l.extendRush(d)
	}
}

// expectTaint notes that all agents replace their SVIDs, if t has a taint that old had not.
func (a *Agent) expectTaint(old, t *trust) {
	a.link.mu.Lock()
	defer a.link.mu.Unlock()
	for id, e := range t.ending {
		if d := a.returnTime(); d > 0 && e.Tainted && (old == nil || !old.ending[id].Tainted) {
			a.link.extendRush(e.Spread + d)
		}
	}
}

// rushFactor times the duration of a slow admission is how long the agent expects further slow answers.
const rushFactor = 8

// admittedAfter notes how long one member took to attest or to connect the agent. A member that answered slowly is
// busy and not dead. This also covers a rush that outlasts returnTime, and an agent that does not know the fleet's
// size.
func (l *link) admittedAfter(took time.Duration) {
	if took < busyAfter {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.extendRush(min(rushFactor*took, maxFleetBackoff))
}

// extendRush makes the rush last at least d from now. The caller holds mu.
func (l *link) extendRush(d time.Duration) {
	if end := time.Now().Add(d); end.After(l.rushEnds) {
		l.rushEnds = end
	}
}

// slack is how much longer than usual a member may take to answer now. It leaves the time to fail over before a
// workload loses its SVID, as far as that is known when a call begins.
func (a *Agent) slack() time.Duration {
	if d := a.returnTime(); d > 0 && d < busyAfter { // too few agents for a rush
		return 0
	}
	a.link.mu.Lock()
	slack := min(time.Until(a.link.rushEnds), maxSlack)
	a.link.mu.Unlock()
	if slack <= 0 {
		return 0
	}
	return a.cache.untilFirstLoss(wall(), slackShare*slack) / slackShare
}

// leisure is slack for work that no caller waits for. In a large cluster, that work always gets as much as in a rush:
// whatever overloads the members, agents that moved for it would keep them overloaded.
func (a *Agent) leisure() time.Duration {
	if a.returnTime() < busyAfter {
		return a.slack()
	}
	now, limit := wall(), slackShare*maxSlack
	if o := a.own.Load(); o != nil {
		limit = min(limit, max(o.notAfter.Sub(now), 0))
	}
	return a.cache.untilFirstLoss(now, limit) / slackShare
}

// changePatience is how long a member may leave a change unconfirmed. The rest of changedGrace is for the next member.
const changePatience = changedGrace * 3 / 4

// boundChange leaves a member that does not answer for these workloads in time. Their requests may wait behind
// renewals that began before the change, and so have more leisure than is left.
func (a *Agent) boundChange(s *session, handles []uint64) {
	if len(handles) == 0 || a.leisure() == 0 {
		return
	}
	time.AfterFunc(changePatience, func() {
		a.cache.mu.Lock()
		late := slices.ContainsFunc(handles, func(h uint64) bool {
			w := a.cache.byHandle[h]
			return w != nil && w.flight != nil && !w.changedAt.IsZero() && wall().Sub(w.changedAt) >= changePatience
		})
		a.cache.mu.Unlock()
		if late {
			a.link.fail(s, fmt.Errorf("%w: the member has not confirmed a change within %v", identity.ErrUnavailable,
				changePatience))
		}
	})
}

// untilFirstLoss is the time, up to limit, until a workload loses a live SVID unless a member answers.
func (c *cache) untilFirstLoss(now time.Time, limit time.Duration) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, w := range c.byKey {
		if len(w.streams) == 0 && w.flight == nil { // nobody wants it renewed
			continue
		}
		for _, end := range []time.Time{w.expires(), w.changedAt.Add(changedGrace)} {
			if end.After(now) {
				limit = min(limit, end.Sub(now))
			}
		}
	}
	return limit
}
