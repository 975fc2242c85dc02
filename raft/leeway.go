package raft

import (
	"math/rand/v2"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
)

const (
	// headroom is the timeout as a multiple of a heartbeat's delay. A load that grows delays each more than the last.
	headroom = 8
	// holdTimeouts is how many HeartbeatTimeouts must pass without such a delay before the timeout is halved.
	holdTimeouts = 15
	// electionWrites is how many writes in a row an election takes, and longestElection how long it may wait for them.
	electionWrites  = 4
	longestElection = 20 * time.Second
)

// leeway is the heartbeat timeout that holds now. It follows the delays that heartbeats have had lately, so that
// members that are short of CPU do not take each other for dead. DESIGN.md has the argument.
type leeway struct {
	least, most time.Duration
	changed     retry.Signal // the timeout or this member's role has changed

	mu      sync.Mutex
	timeout time.Duration
	until   time.Time // when it is halved
	// election is what an election needs on this disk. It may exceed most, which bounds only the wait for a silent
	// leader, and is forgotten when the timeout is halved.
	election time.Duration
}

func newLeeway(cfg Config) *leeway {
	return &leeway{
		least: cfg.HeartbeatTimeout, most: cfg.MaxHeartbeatTimeout, timeout: cfg.HeartbeatTimeout,
		changed: retry.NewSignal(),
	}
}

// observe takes the delay of a heartbeat. One that no timeout would have covered was an outage, and says nothing of the
// next.
func (l *leeway) observe(delay time.Duration, now time.Time) {
	wanted := min(headroom*delay, l.most)
	if wanted <= l.least || delay > l.most {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if wanted > l.timeout/2 {
		l.until = now.Add(holdTimeouts * l.least)
	}
	if wanted > l.timeout {
		l.timeout = wanted
		l.changed.Notify()
	}
}

// observeWrite takes the duration of a write to the log. An election must not time out because of its writes. A write
// that no election could wait for was an outage.
func (l *leeway) observeWrite(took time.Duration, now time.Time) {
	l.observe(electionWrites*took/headroom, now)
	l.mu.Lock()
	defer l.mu.Unlock()
	if needed := electionWrites * took; needed > max(l.most, l.election) && needed <= longestElection {
		l.election = needed
		l.changed.Notify()
	}
}

// forElection returns how long a candidate waits for votes, if the heartbeat timeout is the given one.
func (l *leeway) forElection(timeout time.Duration) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return max(timeout, l.election)
}

// relax halves the timeout if that is due. It returns when to call it again, or zero if the timeout is at its least.
func (l *leeway) relax(now time.Time) time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !now.Before(l.until) {
		l.timeout, l.until = max(l.timeout/2, l.least), now.Add(holdTimeouts*l.least)
		l.election = 0
	}
	if l.timeout == l.least {
		return time.Time{}
	}
	return l.until
}

func (l *leeway) current() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.timeout
}

// followLeeway keeps raft's timeouts at the leeway, until the node closes.
func (n *Node) followLeeway() {
	var due <-chan time.Time
	silence := time.NewTimer(n.leeway.least)
	defer silence.Stop()
	for given := n.leeway.least; ; {
		select {
		case <-n.ctx.Done():
			return
		case <-n.leeway.changed:
		case <-due:
		case <-silence.C:
			silence.Reset(n.checkSilence())
			continue
		}
		due = nil
		if next := n.leeway.relax(time.Now()); !next.IsZero() {
			due = time.After(time.Until(next))
		}
		timeout := n.leeway.current()
		if max(timeout, given) == n.leeway.least {
			continue
		}
		if timeout == n.leeway.most && given < timeout {
			n.log.Info("raised the election timeout, because heartbeats are arriving late; check the members' CPU "+
				"load and network",
				"timeout", timeout)
		}
		given = timeout
		n.setTimeouts(timeout)
	}
}

func (n *Node) setTimeouts(timeout time.Duration) {
	conf := n.raft.ReloadableConfig()
	conf.HeartbeatTimeout, conf.ElectionTimeout = timeout, n.leeway.forElection(timeout)
	if n.raft.State() == hraft.Leader { // it derives the pace of its heartbeats from this
		conf.HeartbeatTimeout = n.leeway.least
	}
	n.reload(conf)
}

func (n *Node) reload(conf hraft.ReloadableConfig) {
	if err := n.raft.ReloadConfig(conf); err != nil {
		n.log.Error("changing the heartbeat timeout failed", "error", err)
	}
}

// checkSilence makes raft look at its leader if that has been silent for the timeout, and returns when to check again.
// By itself raft would notice up to twice the timeout later. The wait is random, so that the votes are not split.
func (n *Node) checkSilence() time.Duration {
	timeout := n.leeway.current()
	wait := timeout - time.Since(n.raft.LastContact())
	if wait <= 0 {
		if _, leader := n.raft.LeaderWithID(); leader != "" && n.raft.State() == hraft.Follower {
			conf := n.raft.ReloadableConfig()
			longer := conf
			longer.HeartbeatTimeout++
			longer.ElectionTimeout++
			n.reload(longer)
			n.reload(conf) // raft looks whenever the timeout gets shorter
		}
		wait = n.leeway.least
	}
	return wait + rand.N(timeout/4)
}
