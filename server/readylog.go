package server

import (
	"log/slog"
	"time"
)

// startGrace is how long a member may take to become ready after its start without a warning. Every member first waits
// for an election, for its authorities or for the leader's log.
const startGrace = 30 * time.Second

// readyLog logs each change of a member's readiness once.
type readyLog struct {
	log  *slog.Logger
	last readiness
}

type readiness int

const (
	notChecked readiness = iota
	stillStarting
	isIssuing
	notIssuing
)

// note takes the result of Ready, and the time since the member's start.
func (l *readyLog) note(why error, uptime time.Duration) {
	now := notIssuing
	if why == nil {
		now = isIssuing
	} else if uptime < startGrace && (l.last == notChecked || l.last == stillStarting) {
		now = stillStarting
	}
	if now == l.last {
		return
	}
	switch l.last = now; now {
	case stillStarting:
		l.log.Info("this member is starting, and is not issuing SVIDs yet; a short wait is normal", "reason", why)
	case isIssuing:
		l.log.Info("this member is ready to issue SVIDs")
	default:
		l.log.Warn("this member is not issuing SVIDs; its agents must use another member", "error", why)
	}
}
