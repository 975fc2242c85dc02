package audit

import (
	"maps"
	"time"
)

// Count is the key by which events are counted.
type Count struct {
	Action  Action
	Outcome Outcome
}

// Stats holds the statistics of this run.
type Stats struct {
	Events   map[Count]uint64 // durable events, including each event of a summary
	Failures uint64           // writes that failed
	Waiting  int              // calls that wait for the writer
	Writing  time.Duration    // how long the write under way has taken; 0: there is none
}

// Stats returns the current statistics. It waits only for a briefly held lock.
func (l *Log) Stats() Stats {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := Stats{Events: maps.Clone(l.counts), Failures: l.failures, Waiting: len(l.queue)}
	if !l.writingSince.IsZero() {
		s.Writing = time.Since(l.writingSince)
	}
	return s
}
