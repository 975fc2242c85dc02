// Package times has min and max for time.Time. Of two equal times, each function returns the first.
package times

import "time"

// Earlier returns the earlier of two times. The zero time is earlier than any other.
func Earlier(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}

// EarlierNonZero is Earlier where the zero time means "never" or "not set". It returns zero only if both times are.
func EarlierNonZero(a, b time.Time) time.Time {
	if a.IsZero() || (!b.IsZero() && b.Before(a)) {
		return b
	}
	return a
}

// Later returns the later of two times.
func Later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}
