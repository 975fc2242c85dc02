package audit

import "time"

// This file keeps the records of each file nearly in the order of their times, on which a search of a period relies.

// slack is how much older a record may be than an earlier one in the same file.
const slack = time.Hour

// timeRange holds the times of some records. It is zero for none.
type timeRange struct{ oldest, newest time.Time }

func timesOf(calls ...*call) *timeRange {
	r := &timeRange{}
	for _, c := range calls {
		for _, m := range c.meta {
			r.add(m.time)
		}
	}
	return r
}

func (r *timeRange) add(t time.Time) {
	t = t.Round(0) // the monotonic reading would hide that the clock was set
	if r.oldest.IsZero() || t.Before(r.oldest) {
		r.oldest = t
	}
	if t.After(r.newest) {
		r.newest = t
	}
}

// mayFollow reports whether records with these times may follow one with that time in its file.
func (r *timeRange) mayFollow(t time.Time) bool {
	return r.oldest.IsZero() || !r.oldest.Add(slack).Before(t)
}

// orderedCalls returns how many of the first calls may be in one file.
func orderedCalls(calls []*call) int {
	var before timeRange
	for i, c := range calls {
		next := timesOf(c)
		if !next.mayFollow(before.newest) {
			return i
		}
		before.add(next.newest)
	}
	return len(calls)
}

// leaveLaterFile begins a new file if the clock was set back since a record of the current one. It writes no checkpoint
// first, because that would have the earlier time too.
func (l *Log) leaveLaterFile(next *timeRange) {
	if next.mayFollow(l.files.times.newest) {
		return
	}
	if err := l.files.rotate(l.head.seq + 1); err != nil {
		l.cfg.Log.Warn("cannot start a new audit file after the clock was set back, so a search with --since or "+
			"--until may miss records of the current one", "error", err)
	}
}
