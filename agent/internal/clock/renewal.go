package clock

import (
	"time"

	"countersign.io/countersign/agent/batching"
	"countersign.io/countersign/internal/task/retry"
)

// RetryTainted is the delay before a retry when a member has signed under a tainted authority.
const RetryTainted = time.Second

// HalfLife returns the renewal time: halfway between now and NotAfter, with 10 % jitter.
func HalfLife(now, notAfter time.Time) time.Time {
	earliest, within := batching.AroundHalfLife(now, notAfter)
	return earliest.Add(batching.Spread(within))
}

// RenewRestored returns the renewal time of a restored SVID, normally its half-life. Overdue renewals are spread over a
// tenth of the lifetime, so that a restart causes no burst.
func RenewRestored(notBefore, notAfter, now time.Time) time.Time {
	life := notAfter.Sub(notBefore)
	at := notBefore.Add(life/2 - life/20 + batching.Spread(life/10))
	if at.After(now) {
		return at
	}
	return now.Add(batching.Spread(min(life/10, notAfter.Sub(now)/2)))
}

// RetryIn returns the delay before the next attempt to renew an SVID that expires at NotAfter.
func RetryIn(now, notAfter time.Time) time.Duration {
	d := min(max(notAfter.Sub(now)/10, 250*time.Millisecond), time.Minute)
	return retry.Jitter(d)
}
