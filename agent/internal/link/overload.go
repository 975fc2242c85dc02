package link

import (
	"time"

	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/internal/task/retry"
)

// This file adapts timeouts and backoff to overload. An outage of all members is followed by a reconnect storm, during
// which members answer slowly. An agent that mistakes a slow member for a dead one repeats its handshake at the next
// member. If thousands do so, the storm never ends. The link therefore adds slack to its timeouts.

// MaxSlack bounds how much longer than usual a member may take to answer during an overload.
const MaxSlack = 20 * time.Second

// slackShare divides the time until a deadline. A call and its probe each get the slack, which leaves half of the time
// for another member.
const slackShare = 4

// maxStorm is the longest that an agent expects one overload to last.
const maxStorm = time.Minute

// longestStorm is how long slow members may need to admit all agents. It only lengthens timeouts, and delays nobody.
func (l *Link) longestStorm() time.Duration {
	const perAgent = 9 * time.Millisecond
	return min(time.Duration(l.fleet.Load())*perAgent, maxStorm)
}

// UntilNextRound is how long to wait after so many failed rounds. It does not grow with the fleet: agents wait in the
// members' lines instead, which costs no handshake, and are admitted as fast as there is room. In a long outage of a
// large cluster each agent tries once per maxBackoff, always at its own moment. Random waits below the same limit would
// make a third more attempts.
func (l *Link) UntilNextRound(rounds int) time.Duration {
	if wait := l.Backoff(rounds); l.fleet.Load() <= smallFleet || wait < maxBackoff/2 {
		return wait
	}
	return maxBackoff - time.Since(l.slot)%maxBackoff
}

// ExpectFailover notes that the other members will be slow while they admit the agents of a lost one. That member is
// tried last, so the slack delays a failover only if a second one is frozen.
func (l *Link) ExpectFailover() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.extendOverload(l.longestStorm() / 2)
}

// ExpectReconnectStorm notes that members will be slow until all agents are back, if this one returns from an outage.
func (l *Link) ExpectReconnectStorm() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.reason != nil {
		l.extendOverload(l.longestStorm())
	}
}

// ExpectTaint notes that all agents replace their SVIDs, if t has a taint that old had not.
func (l *Link) ExpectTaint(old, t *trust.Bundles) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for id, e := range t.Ending {
		if d := l.longestStorm(); d > 0 && e.Tainted && (old == nil || !old.Ending[id].Tainted) {
			l.extendOverload(e.Spread + d)
		}
	}
}

// overloadFactor times the duration of a slow admission is how long the agent expects further slow answers.
const overloadFactor = 8

// AdmittedAfter notes how long one member took to attest or to connect the agent. A member that answered slowly is
// busy and not dead. This also covers an overload that outlasts longestStorm, and an agent that does not know the
// fleet's size.
func (l *Link) AdmittedAfter(took time.Duration) {
	if took < BusyAfter {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.extendOverload(min(overloadFactor*took, maxStorm))
}

// extendOverload makes the overload last at least d from now. The caller holds mu.
func (l *Link) extendOverload(d time.Duration) {
	if end := time.Now().Add(d); end.After(l.overloadEnds) {
		l.overloadEnds = end
	}
}

// Slack is how much longer than usual a member may take to answer now. It leaves the time to fail over before a
// workload loses its SVID, as far as that is known when a call begins.
func (l *Link) Slack() time.Duration {
	if d := l.longestStorm(); d > 0 && d < BusyAfter { // too few agents for an overload
		return 0
	}
	l.mu.Lock()
	slack := min(time.Until(l.overloadEnds), MaxSlack)
	l.mu.Unlock()
	if slack <= 0 {
		return 0
	}
	return l.cfg.UntilFirstLoss(l.cfg.Clock.Now(), slackShare*slack) / slackShare
}

// BackgroundSlack is Slack for work that no caller waits for. In a large cluster, that work always gets as much as in
// an overload: whatever overloads the members, agents that moved for it would keep them overloaded.
func (l *Link) BackgroundSlack() time.Duration {
	if l.longestStorm() < BusyAfter {
		return l.Slack()
	}
	now, limit := l.cfg.Clock.Now(), slackShare*MaxSlack
	if o := l.cfg.Own(); o != nil {
		limit = min(limit, max(o.NotAfter.Sub(now), 0))
	}
	return l.cfg.UntilFirstLoss(now, limit) / slackShare
}

// SetFleetSize records how many agents the cluster has. Timeouts grow with that number.
func (l *Link) SetFleetSize(agents uint32) { l.fleet.Store(agents) }

// ConnectTimeout returns a member's time to answer after that many failed rounds. It grows because an overloaded node
// or cluster can need many seconds, and with a fixed timeout no attempt would ever finish.
func ConnectTimeout(rounds int) time.Duration {
	return min(MaxConnectTimeout, AttemptTimeout<<min(rounds, 10))
}

// AttestTimeout is ConnectTimeout for an attestation, which asks one member at a time. Only slow rounds count, so that
// an outage, in which members refuse at once, does not lengthen the wait at a member that hangs. The agents of a large
// fleet still get the time to wait in a member's line.
func (l *Link) AttestTimeout(rounds, slowRounds int) time.Duration {
	return max(ConnectTimeout(slowRounds), min(ConnectTimeout(rounds), l.longestStorm()))
}

// Backoff returns the jittered, exponential wait after that many rounds.
func (l *Link) Backoff(rounds int) time.Duration {
	return retry.Jitter(min(maxBackoff, 100*time.Millisecond<<min(rounds, 10)))
}

// probeTimeout returns a member's time to answer a probe. One or two members may really hang. If several hang in a row,
// this node or the whole cluster is overloaded, and switching members would add load, so the timeout grows.
func (l *Link) probeTimeout() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	if time.Since(l.hungAt) > forgetHungAfter {
		l.hung = 0
	}
	return min(CallTimeout, probeTimeout<<min(max(l.hung-1, 0), 10))
}

// UntilNextRoundServing is UntilNextRound for a node's agent that serves SVIDs meanwhile, and learns of a ban only when
// it connects. It tries more often if it knows that the fleet is small.
func (l *Link) UntilNextRoundServing(rounds int) time.Duration {
	wait, fleet := l.UntilNextRound(rounds), l.fleet.Load()
	if fleet == 0 || fleet > smallFleet {
		return wait
	}
	return min(wait, retry.Jitter(servingBackoff))
}
