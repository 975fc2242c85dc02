package failures

import (
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks/recentuse"
)

const (
	// failingTime is how long a use must have done nothing but fail. Agents report allowed calls within that time, so
	// a shorter one would take a call that fails now and then for one that always fails.
	failingTime = 2 * time.Minute
	// maxTimes is how many failures of a run are kept. They are minSpacing apart, and so cover more than failingTime.
	maxTimes = 16
	// maxRunsOfSource is how much of a table one source may take.
	maxRunsOfSource = 128
)

// The causes of failures. They travel between members, so they must not change.
const (
	causeDenied      = "denied"      // a proxy denied the call
	causeProgram     = "program"     // the program behind the destination's proxy did not take it
	causeUnreachable = "unreachable" // the caller's proxy could not connect
	causeHandshake   = "handshake"
	causeOtherID     = "other id" // the destination is not the one that the caller's proxy expects
	causeNoEntry     = "no entry"
	causeRefused     = "refused"  // any other refusal of an identity or a secret
	causeMissing     = "missing"  // a policy allows the secret, but it was not found
	causeReported    = "reported" // one of our programs reports the failure, and the use has its cause
)

// run is a run of failures of one use. All but its times describe the latest failure.
//
// Unlike a streak, it keeps times by the clock. They must be compared with those of the successes, which may be known
// only to another member, and may be reported only later.
type run struct {
	use   recentuse.Use
	times []time.Time // sorted; the first, and the latest ones

	cause     string
	reason    string
	rule      string // the deny intention
	otherID   string
	agent     string
	selectors []identity.Selector

	excusedAt time.Time // the latest failure to which a deny or a revocation applied, or that found no proxy

	blocked bool // see refusal.blocked
	waiting bool // the workload still waits for the secret, and so does not ask again
}

func (r *run) last() time.Time { return r.times[len(r.times)-1] }

// source returns who could cause many runs: a caller, or the namespace or the agent of workloads without an identity.
func (r *run) source() string {
	if r.use.Kind == recentuse.Identity {
		return workloadTopic(r.agent, r.selectors).source
	}
	return r.use.By
}

// merge adds the failures of o, which may be the older ones.
func (r *run) merge(o *run) {
	times := slices.Concat(r.times, o.times)
	waiting := r.waiting || o.waiting
	excusedAt := slices.MaxFunc([]time.Time{r.excusedAt, o.excusedAt}, time.Time.Compare)
	if len(r.times) == 0 || !o.last().Before(r.last()) {
		*r = *o
	}
	r.times, r.waiting, r.excusedAt = thin(times), waiting, excusedAt
}

// thin keeps the first and the last time, and the latest of those between that are minSpacing apart.
func thin(times []time.Time) (kept []time.Time) {
	slices.SortFunc(times, time.Time.Compare)
	times = slices.CompactFunc(times, time.Time.Equal)
	for i, t := range times {
		if i == 0 || i == len(times)-1 || t.Sub(kept[len(kept)-1]) >= minSpacing {
			kept = append(kept, t)
		}
	}

	if extra := len(kept) - maxTimes; extra > 0 {
		kept = slices.Delete(kept, 1, 1+extra)
	}
	return kept
}

// failingSince returns the first failure after a success, if the use has only failed for failingTime and still does.
func (r *run) failingSince(success, now time.Time) (time.Time, bool) {
	first := slices.IndexFunc(r.times, success.Before)
	if first < 0 {
		return time.Time{}, false
	}

	times := r.times[first:]
	if r.waiting {
		return times[0], now.Sub(times[0]) >= failingTime
	}
	if len(times) < minRefusals || r.last().Sub(times[0]) < failingTime {
		return time.Time{}, false
	}
	return times[0], goesOn(times, now)
}

// goesOn reports whether another failure is to be expected after these. A caller that tries rarely has not stopped just
// because it pauses as usual.
func goesOn(times []time.Time, now time.Time) bool {
	var pause time.Duration
	for i := max(1, len(times)-minRefusals); i < len(times); i++ {
		pause = max(pause, times[i].Sub(times[i-1]))
	}
	return now.Sub(times[len(times)-1]) <= max(minQuiet, 2*pause)
}

// hasPaused reports whether the latest failures have a gap that is longer than minQuiet.
func (r *run) hasPaused() bool {
	times := r.times[max(0, len(r.times)-maxTimes+1):] // the first of a full run is far from the others
	for i := 1; i < len(times); i++ {
		if times[i].Sub(times[i-1]) > minQuiet {
			return true
		}
	}
	return false
}

// runTable holds the runs of one kind of caller. The zero value is empty.
type runTable struct {
	runs     map[recentuse.Use]*run
	sourceOf map[recentuse.Use]string
	bySource map[string][]recentuse.Use // the oldest first
	dropped  time.Time                  // when a run last found no room, or lost it
}

// add continues a run, or begins one if there is room.
func (t *runTable) add(failure *run) {
	r := t.runs[failure.use]
	if r == nil {
		source := failure.source()
		if !t.makeRoom(source, failure.last()) {
			return
		}
		if t.runs == nil {
			t.runs, t.bySource = map[recentuse.Use]*run{}, map[string][]recentuse.Use{}
			t.sourceOf = map[recentuse.Use]string{}
		}
		r = &run{}
		t.runs[failure.use], t.sourceOf[failure.use] = r, source
		t.bySource[source] = append(t.bySource[source], failure.use)
	} else if failure.times[0].Sub(r.last()) > maxPause && !r.waiting {
		*r = run{}
	}
	r.merge(failure)
}

// makeRoom reports whether the source may begin a run. In a full table, that takes the place of the newest run of the
// source that has most, so that one team's failures hide none of another's.
func (t *runTable) makeRoom(source string, now time.Time) bool {
	own := len(t.bySource[source])
	if own < maxRunsOfSource && len(t.runs) < maxCallers {
		return true
	}

	t.dropped = now
	var most []recentuse.Use
	for _, uses := range t.bySource {
		if len(uses) > len(most) {
			most = uses
		}
	}
	if len(most) <= own+1 {
		return false
	}
	t.remove(most[len(most)-1])
	return true
}

func (t *runTable) remove(u recentuse.Use) {
	source, ok := t.sourceOf[u]
	if !ok {
		return
	}

	delete(t.runs, u)
	delete(t.sourceOf, u)
	t.bySource[source] = slices.DeleteFunc(t.bySource[source], func(o recentuse.Use) bool { return o == u })
	if len(t.bySource[source]) == 0 {
		delete(t.bySource, source)
	}
}
