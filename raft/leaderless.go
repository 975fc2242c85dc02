package raft

import (
	"log/slog"
	"time"
)

// How long a member is without a leader before it says so. At its start, the others may still be starting.
const (
	leaderlessAfter      = 5 * time.Second
	leaderlessAfterStart = 30 * time.Second
)

// leaderless logs the loss and the return of a leader, which the library only shows as failed elections.
type leaderless struct {
	log    *slog.Logger
	spawn  func(func()) // the watchdog must not wait for the log
	due    time.Time    // of the warning, unless a leader is seen before
	warned bool
}

func (l *leaderless) observe(leader string, now time.Time) {
	switch {
	case leader != "":
		if l.warned {
			l.spawn(func() { l.log.Info("the cluster has a leader again", "leader", leader) })
		}
		l.due, l.warned = now.Add(leaderlessAfter), false
	case l.due.IsZero():
		l.due = now.Add(leaderlessAfterStart)
	case !l.warned && !now.Before(l.due):
		l.warned = true
		l.spawn(func() {
			l.log.Warn("this member cannot reach a leader, so changes fail, and it stops issuing after " +
				"max_staleness; start the other members, or check the network to them (see countersign cluster status)")
		})
	}
}
