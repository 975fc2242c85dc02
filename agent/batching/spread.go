package batching

import (
	"math/rand/v2"
	"time"
)

// AroundHalfLife returns the period for a renewal.
func AroundHalfLife(now, notAfter time.Time) (earliest time.Time, within time.Duration) {
	half := notAfter.Sub(now) / 2
	return now.Add(half - half/10), half / 5
}

// Spread is a random part of d.
func Spread(d time.Duration) time.Duration {
	if d <= 0 {
		return 0
	}
	return rand.N(d)
}
