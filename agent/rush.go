package agent

import "time"

// After an outage of all members every agent returns, and members answer slowly until that rush is over. An agent that
// takes a slow member for a dead one repeats its handshake at the next member. If thousands do so, the rush never ends.

// maxSlack bounds how much longer than usual a member may take to answer during a rush.
const maxSlack = 20 * time.Second

// returnTime is how long the members need to admit all agents of the cluster.
func (a *Agent) returnTime() time.Duration {
	return min(time.Duration(a.fleet.Load())*perAgent, mostBackoff)
}

// expectRush notes that members will be slow for d, if the agent returns from an outage. The loss of one member is no
// outage, so a failover stays quick.
func (l *link) expectRush(d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.reason != nil {
		l.rushEnds = time.Now().Add(d)
	}
}

// slack is how much longer than usual a member may take to answer now.
func (l *link) slack() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return min(max(time.Until(l.rushEnds), 0), maxSlack)
}
