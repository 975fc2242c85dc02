package raft

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/telemetry/stall"
)

const (
	// watchEvery is how often the watchdog looks.
	watchEvery = 500 * time.Millisecond
	// probeEvery is how long the log goes without a write before the disk is tested with an empty one.
	probeEvery = 3 * time.Second
	// stallAfter is how long a write to the log or the state may take before the member counts as stalled.
	stallAfter = 5 * time.Second
	// impairedAfter is how long Config.Impaired must fail before the member counts as impaired.
	impairedAfter = 3 * time.Second

	// A stalled leader hands over only to a member whose slowest write within slowestFor was fasterBy times faster. An
	// impaired one hands over only to a member that was not impaired within impairedFor. So a fault that all members
	// share does not keep leadership moving.
	fasterBy    = 4
	slowestFor  = 30 * time.Second
	impairedFor = 2 * time.Minute
)

// watchdog notices that this member's storage hangs. The library does not: its heartbeats never touch the disk, so it
// would keep such a member as leader for ever.
type watchdog struct {
	storage stall.Monitor // writes to the log and the state
	wrote   retry.Signal  // a write to the log has ended

	mu         sync.Mutex
	slowest    time.Duration // of the recent writes
	slowestAt  time.Time
	failing    time.Time // since when Config.Impaired fails; zero if it does not
	impaired   error     // its error, once that has lasted for impairedAfter
	impairedAt time.Time // when that was last so
}

// condition is what a member tells the others about its storage. A member that tells nothing counts as
// healthy.
type condition struct {
	// Stalled says which write hangs. Such a member cannot help to commit.
	Stalled string `json:"stalled,omitempty"`
	// Slowest is the duration of its slowest recent write.
	Slowest time.Duration `json:"slowest,omitempty"`
	// Impaired says why it could not do a leader's work, and WasImpaired that this is so or was recently.
	Impaired    string `json:"impaired,omitempty"`
	WasImpaired bool   `json:"was_impaired,omitempty"`
}

// maxReason bounds the text of Config.Impaired in a status, in bytes.
const maxReason = 512

// condition returns the member's condition, and remembers the slowest write that it sees.
func (w *watchdog) condition() condition {
	w.mu.Lock()
	defer w.mu.Unlock()
	if _, age := w.storage.Oldest(); age >= w.slowest || time.Since(w.slowestAt) > slowestFor {
		w.slowest, w.slowestAt = age, time.Now()
	}
	c := condition{Slowest: w.slowest, WasImpaired: !w.failing.IsZero() || time.Since(w.impairedAt) < impairedFor}
	if err := w.storage.Check(stallAfter); err != nil {
		c.Stalled = err.Error()
	}
	if w.impaired != nil {
		why := w.impaired.Error()
		c.Impaired = why[:min(len(why), maxReason)]
	}
	return c
}

// observe records a result of Config.Impaired.
func (w *watchdog) observe(impaired error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case impaired == nil:
		w.failing, w.impaired = time.Time{}, nil
	case w.failing.IsZero():
		w.failing = time.Now()
	case time.Since(w.failing) >= impairedAfter:
		w.impaired, w.impairedAt = impaired, time.Now()
	}
}

// Stalled returns an error while a write to this member's log or state hangs.
func (n *Node) Stalled() error { return n.watchdog.storage.Check(stallAfter) }

// runWatchdog makes a stalled or impaired leader hand over, until the node closes.
func (n *Node) runWatchdog() {
	var reported string
	alone := leaderless{log: n.log, spawn: n.spawn}
	for retry.Sleep(n.ctx, watchEvery) {
		leader, _ := n.Leader()
		alone.observe(leader, time.Now())
		if n.cfg.Impaired != nil {
			n.watchdog.observe(n.cfg.Impaired())
		}
		c := n.watchdog.condition()
		why := cmp.Or(c.Stalled, c.Impaired)
		// The process's own log may be on the disk that hangs, so the watchdog does not wait for it.
		if why != "" && reported == "" {
			n.spawn(func() {
				n.log.Error("this member is too unhealthy to be the leader, and will try to hand over if it leads; "+
					"fix the cause, or replace the member", "reason", why)
			})
		} else if why == "" && reported != "" {
			n.spawn(func() { n.log.Info("this member has recovered and can be the leader again") })
		}
		if reported = why; why != "" && n.leadsIn(n.raft.CurrentTerm()) {
			n.stepAside(c)
		}
	}
}

// stepAside hands leadership to a member that is in a better condition, if there is one and it can be elected.
func (n *Node) stepAside(own condition) {
	term, voters := n.raft.CurrentTerm(), n.otherVoters()
	heirs := n.rank(voters)
	_, age := n.watchdog.storage.Oldest()
	able, stalled := len(heirs), own.Stalled != ""
	if !stalled {
		able++
	}
	if able <= (len(voters)+1)/2 {
		return
	}
	heirs = slices.DeleteFunc(heirs, func(h heir) bool {
		return stalled && h.status.Slowest*fasterBy >= age || !stalled && h.status.WasImpaired
	})
	if len(heirs) == 0 {
		return
	}
	var err error
	if stalled { // it cannot wait for its own writes to end
		err = n.startElection(heirs[0].Member, term)
	} else {
		err = n.transferTo(heirs[0].Member, term)
	}
	if err == nil {
		n.spawn(func() {
			n.log.Warn("transferred leadership, because this member is unhealthy; fix the cause",
				"to", heirs[0].ID, "reason", cmp.Or(own.Stalled, own.Impaired))
		})
	}
}

// probeDisk writes to an idle log now and then, because only a write shows that a disk hangs. Otherwise an idle cluster
// would look healthy, and a stalled leader could not tell whether another member is better off.
func (n *Node) probeDisk() {
	idle := time.NewTimer(probeEvery)
	defer idle.Stop()
	for {
		select {
		case <-n.ctx.Done():
			return
		case <-n.watchdog.wrote:
		case <-idle.C:
			if n.failStop.Probe() != nil {
				return // the node stops, as after any failed write
			}
		}
		idle.Reset(probeEvery)
	}
}
