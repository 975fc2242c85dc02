package audit

import (
	"time"

	"countersign.io/countersign/identity"
)

// ActivityMinutes is how many minutes Log.Activity covers.
const ActivityMinutes = 60

// Minute counts the durable events of one minute. That includes each event of a summary, and each denied call.
type Minute struct {
	Start   time.Time
	Issued  uint64 // SVIDs for workloads, and minted ones
	Refused uint64
}

// activity is a ring buffer of the last minutes. A slot whose Start is another minute counts as empty.
type activity [ActivityMinutes]Minute

func (a *activity) slot(start time.Time) *Minute { return &a[uint64(start.Unix()/60)%ActivityMinutes] }

func (a *activity) add(now time.Time, action Action, outcome Outcome, n uint64) {
	start := now.Truncate(time.Minute)
	m := a.slot(start)
	if !m.Start.Equal(start) {
		*m = Minute{Start: start}
	}
	switch {
	case outcome == Refused:
		m.Refused = min(m.Refused+n, identity.MaxTrafficCount) // a workload chooses the count of its traffic
	case outcome != OK:
	case action == IssueX509, action == IssueJWT, action == IssueWIT, action == MintX509, action == MintJWT:
		m.Issued += n
	}
}

// Activity returns the last ActivityMinutes minutes, oldest first. It knows only the events of this run.
func (l *Log) Activity() []Minute {
	now := l.cfg.Now().Truncate(time.Minute)
	l.mu.Lock()
	defer l.mu.Unlock()
	out := make([]Minute, ActivityMinutes)
	for i := range out {
		out[i].Start = now.Add(time.Duration(i+1-ActivityMinutes) * time.Minute)
		if m := l.activity.slot(out[i].Start); m.Start.Equal(out[i].Start) {
			out[i] = *m
		}
	}
	return out
}

// ActivitySince returns when this run began, if Activity may lack the events of an earlier run. Otherwise it is zero.
func (l *Log) ActivitySince() time.Time {
	isRecent := l.cfg.Now().Sub(l.activitySince) < ActivityMinutes*time.Minute
	if !isRecent {
		return time.Time{}
	}
	return l.activitySince
}
