package secrets

import "time"

// checkClockEvery bounds how late a deadline is noticed after a step of the clock or a suspend, which timers miss.
const checkClockEvery = 5 * time.Second

// Deadline passes when either the wall clock or the monotonic clock has reached it. A suspend thus prolongs nothing,
// and setting the clock back cannot move the monotonic limit. The zero value never passes.
type Deadline struct{ wall, steady time.Time }

// At returns the deadline for a time of the wall clock. The zero time means never.
func At(t time.Time) Deadline {
	if t.IsZero() {
		return Deadline{}
	}
	now := time.Now()
	return Deadline{wall: t.Round(0), steady: now.Add(min(t.Sub(now.Round(0)), never))}
}

const never = 100 * 365 * 24 * time.Hour

// within brings the deadline forward to at most d from now.
func (d Deadline) within(limit time.Duration) Deadline {
	if end := time.Now().Add(limit); !d.wall.IsZero() && end.Before(d.steady) {
		d.steady = end
	}
	return d
}

// moved returns d if it is the deadline for t, and else a new one. A repeated answer must not restart the monotonic
// part.
//
// That part is measured from past, a time that a member's clock has shown already, if it is known. This node's clock
// may be ahead and be corrected later, and a limit that was measured by it would then end a value that is still valid.
func (d Deadline) moved(t, past time.Time) Deadline {
	if d.wall.Equal(t) {
		return d
	}
	d = At(t)
	if now := time.Now(); !t.IsZero() && !past.IsZero() && past.Before(now) {
		d.steady = now.Add(min(t.Sub(past), never))
	}
	return d
}

// shifted returns the deadline for t, by moving both parts alike. An extension thus keeps what within has corrected.
func (d Deadline) shifted(t time.Time) Deadline {
	if d.wall.IsZero() || t.IsZero() {
		return At(t)
	}
	return Deadline{wall: t.Round(0), steady: d.steady.Add(t.Sub(d.wall))}
}

// Passed reports whether the deadline has passed.
func (d Deadline) Passed() bool { return d.left() <= 0 }

func (d Deadline) left() time.Duration {
	if d.wall.IsZero() {
		return never
	}
	return min(time.Until(d.wall), time.Until(d.steady))
}

// Wait returns how long to sleep before Passed is asked again.
func (d Deadline) Wait() time.Duration {
	if d.wall.IsZero() {
		return never
	}
	return min(d.left(), checkClockEvery)
}
