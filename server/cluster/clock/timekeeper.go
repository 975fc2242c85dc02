package clock

import (
	"fmt"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
)

const (
	// Tolerance is how far two clocks may differ, or one may jump, before the time is in doubt. No irreversible step
	// depends on minutes.
	Tolerance = 5 * time.Minute
	// longestOff is the longest downtime after which a single member still trusts its clock.
	longestOff = 4 * 24 * time.Hour
	// SteadyTime is how long the clock must then run without a jump. A clock that is wrong at boot is usually corrected
	// soon.
	SteadyTime = time.Hour
	// keepTimeEvery is how often the time is kept for the next start.
	keepTimeEvery = 5 * time.Minute
	checkInterval = 10 * time.Second
)

// Source gives a member the references to check its clock against; zero: it uses only its observations since the start.
type Source struct {
	// Seen is the last time that an earlier process passed to Keep; zero: unknown.
	Seen time.Time
	// Keep must make the time durable before it returns; nil: it is not saved, and no epoch begins.
	Keep func(time.Time) error
	// Uptime must count elapsed time, including suspend, and must not be settable; nil: the kernel's counter.
	Uptime func() time.Duration
	// Recovered says that the cluster was recovered from this member, and has begun no epoch since.
	Recovered bool
	// Trusted accepts whatever the clock shows. It is for countersign dev, which is routinely off or paused for days.
	Trusted bool
}

// timekeeper checks this member's clock against its uptime: the clock must equal its earlier reading plus the elapsed
// time. It also holds the last poll of the other members.
type timekeeper struct {
	now    func() time.Time
	uptime func() time.Duration
	keep   func(time.Time) error

	trusted bool // Source.Trusted

	begun   time.Time     // by the clock of that moment
	started time.Duration // uptime

	asking chan struct{} // full during a poll, so that concurrent callers share it

	saving sync.Mutex    // held while the time is saved, which waits for the disk; taken before mu
	kept   time.Duration // uptime of the last Keep

	mu    sync.Mutex // guards what follows
	right time.Time  // the trusted time when the uptime was at
	at    time.Duration
	spare time.Duration // the offset that downtime can explain
	off   time.Duration // the offset at the last check
	even  time.Duration // the uptime of the last jump
	poll  poll
	seen  map[string]time.Duration // the uptime at which this member observed each event; see EventTime
}

// poll is the result of comparing clocks with the other members.
type poll struct {
	now     time.Time // by this member's clock
	at      time.Duration
	err     error
	differs bool          // err is about disagreeing clocks, not missing answers
	ahead   time.Duration // see comparison.ahead
}

func newTimekeeper(c Source, now func() time.Time) *timekeeper {
	// without Go's monotonic reading, which hides that a clock was set
	wall := func() time.Time { return now().Round(0) }
	k := &timekeeper{
		now: wall, begun: wall(), uptime: c.Uptime, keep: c.Keep, right: c.Seen, spare: longestOff,
		seen: map[string]time.Duration{}, asking: make(chan struct{}, 1), trusted: c.Trusted,
	}
	if k.uptime == nil {
		k.uptime = kernelUptime(time.Now())
	}
	if k.right.IsZero() || k.trusted {
		k.right = k.begun
	}
	k.at = k.uptime()
	k.started = k.at
	k.even, k.off = k.at, k.begun.Sub(k.right)
	return k
}

// Steady returns a time that setting the clock does not affect, for waits within this process.
func (k *timekeeper) Steady() time.Time { return k.begun.Add(k.uptime() - k.started) }

// Latest returns the time, or the time that this member has seen pass if its clock was set back. What expired by it
// stays expired. It asks nobody.
func (k *timekeeper) Latest() time.Time {
	k.mu.Lock()
	defer k.mu.Unlock()
	now, _ := k.checkDrift()
	return now.Add(max(-k.off, 0))
}

// StartedAt returns this member's start time by its current clock, which may have been far off at the start.
func (k *timekeeper) StartedAt() time.Time { return k.now().Add(k.started - k.uptime()) }

// kernelUptime reads CLOCK_BOOTTIME, which includes suspend, and falls back to time.Since.
func kernelUptime(start time.Time) func() time.Duration {
	return func() time.Duration {
		var ts unix.Timespec
		if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &ts); err != nil {
			return time.Since(start)
		}
		return time.Duration(ts.Nano())
	}
}

// checkDrift compares the clock with the uptime. A trusted reading becomes the next reference, so that slow drift never
// adds up to a doubt.
func (k *timekeeper) checkDrift() (now time.Time, doubt bool) {
	now, up := k.now(), k.uptime()
	if k.trusted {
		k.right, k.at = now, up
	}
	off := now.Sub(k.right) - (up - k.at)
	if (off - k.off).Abs() > Tolerance {
		k.even = up
	}
	k.off = off
	if off.Abs() > k.spare+Tolerance {
		return now, true
	}
	if up-k.even >= SteadyTime {
		k.right, k.at, k.off, k.spare = now, up, 0, 0
	}
	return now, false
}

// trustClock accepts the clock as it is, after a majority or an operator has confirmed it.
func (k *timekeeper) trustClock() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.right, k.at = k.now(), k.uptime()
	k.even, k.off, k.spare = k.at, 0, 0
}

// confirm trusts the clock and saves that for the next start.
func (k *timekeeper) confirm() error {
	k.saving.Lock()
	defer k.saving.Unlock()
	k.trustClock()
	return k.save(k.expectedNow())
}

// trustedNow returns the time, with an error if the clock is in doubt or on probation.
func (k *timekeeper) trustedNow() (time.Time, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now, doubt := k.checkDrift()
	switch {
	case doubt:
		return now, task.Reported("clock", k.doubtError(true))
	case k.onProbation():
		return now, task.Expected(fmt.Errorf("%w: this member was down for %v, or its clock was changed. Expired "+
			"records are kept until the clock has run steadily for %v. To skip the wait, confirm today's date: "+
			"`countersign cluster confirm-time DATE`",
			identity.ErrUnavailable, k.off.Abs().Round(time.Minute), SteadyTime))
	}
	return now, nil
}

// onProbation reports whether the clock must run without a jump for a while before it is trusted. The caller holds mu
// and has called checkDrift.
func (k *timekeeper) onProbation() bool { return k.off.Abs() > 2*Tolerance }

// doubtError explains the doubt with a text that is stable between calls. alone says that there is no other voter.
func (k *timekeeper) doubtError(alone bool) error {
	todo := "If the clock is wrong, correct it with NTP. Otherwise, it is trusted again once a majority of the " +
		"members agrees with it"
	if alone {
		todo = "Expired authorities, keys and entries are kept until this is resolved. If the clock is wrong, " +
			"correct it with NTP. If it is right, run this with today's date: `countersign cluster confirm-time DATE`"
	}
	return fmt.Errorf("%w: this member's clock (%s) is %v %s the expected time. %s",
		identity.ErrUnavailable, k.now().UTC().Format(time.DateOnly), k.off.Abs().Round(time.Minute),
		aheadOf(k.off), todo)
}

// jumped is how far the clock is off if it is in doubt, else 0.
func (k *timekeeper) jumped() time.Duration {
	k.mu.Lock()
	defer k.mu.Unlock()
	if _, doubt := k.checkDrift(); doubt {
		return k.off
	}
	return 0
}

// behind reports whether the clock shows an earlier time than this member has seen. No downtime explains that.
func (k *timekeeper) behind() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.checkDrift()
	return k.off < 0
}

// steadyFor is how long the clock has not jumped.
func (k *timekeeper) steadyFor() time.Duration {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.checkDrift()
	return k.uptime() - k.even
}

// expectedNow returns the time, or the expected time while the clock is not trusted.
func (k *timekeeper) expectedNow() time.Time {
	k.mu.Lock()
	defer k.mu.Unlock()
	now, doubt := k.checkDrift()
	if doubt || k.onProbation() {
		return now.Add(-k.off)
	}
	return now
}

// save stores the time for the next start. The caller holds saving.
func (k *timekeeper) save(t time.Time) error {
	k.kept = k.uptime()
	if k.keep == nil {
		return nil
	}
	if err := k.keep(t.UTC()); err != nil {
		return fmt.Errorf("cannot save the current time to disk: %w", err)
	}
	return nil
}

// checkpoint checks the clock and saves the time periodically, and always if last is set.
func (k *timekeeper) checkpoint(last bool) error {
	k.saving.Lock()
	defer k.saving.Unlock()
	now := k.expectedNow()
	if up := k.uptime(); !last && k.kept != 0 && up-k.kept < keepTimeEvery {
		return nil
	}
	return k.save(now)
}

// Observe notes that an event with the recorded time at is happening now.
func (k *timekeeper) Observe(what string, at time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.seen[eventKey(what, at)] = k.uptime()
}

func eventKey(what string, at time.Time) string {
	return what + " " + at.UTC().Format(time.RFC3339Nano)
}

// EventTime returns when an event happened that some member's clock recorded as at. If this member observed the event,
// it uses its uptime instead, and watched is true. A recorded time in the future comes from a clock that was ahead, and
// counts from when this member first saw it.
func (k *timekeeper) EventTime(what string, at, now time.Time) (when time.Time, watched bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	key, up := eventKey(what, at), k.uptime()
	seen, ok := k.seen[key]
	if !ok && at.After(now.Add(Tolerance)) {
		seen, ok = up, true
		k.seen[key] = seen
	}
	if !ok {
		return at, false
	}
	return now.Add(seen - up), true
}

// SinceObserved returns how long ago this member first saw the event, which is a lower bound of its age.
func (k *timekeeper) SinceObserved(what string, at time.Time) time.Duration {
	k.mu.Lock()
	defer k.mu.Unlock()
	key, up := eventKey(what, at), k.uptime()
	if _, ok := k.seen[key]; !ok {
		k.seen[key] = up
	}
	return up - k.seen[key]
}
