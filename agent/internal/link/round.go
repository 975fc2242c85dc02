package link

import "time"

// startingFor is how long members usually need from opening their ports until they have elected a leader.
const startingFor = 3 * time.Second

// failedRound is what a Connect that found no member has learnt about the outage.
type failedRound struct {
	reachedHost bool // some address accepted a connection
	timedOut    bool // some member may be frozen
}

// ReachedNoHost reports whether the last Connect failed without a connection to any address.
func (l *Link) ReachedNoHost() bool {
	last := l.lastRound.Load()
	return last != nil && !last.reachedHost
}

// patience returns how long Connect waits for a member whose host has answered, before it tries the others as well.
//
// If all members have just turned the agent away, none of them was frozen. One that now keeps the agent waiting is most
// likely starting, and holds the stream until there is a leader. The others wait for the same election, so handshakes
// with them would only take CPU from their start. A failover from a lost session never gets this longer wait.
func (l *Link) patience(slack time.Duration) time.Duration {
	if last := l.lastRound.Load(); last != nil && !last.timedOut && l.Outage() != nil {
		return max(BusyAfter+slack, startingFor)
	}
	return BusyAfter + slack
}
