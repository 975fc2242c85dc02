// Package clock holds the agent's rules about time: how much clock skew it tolerates, how it reports that skew, and
// when it renews an SVID.
package clock

import (
	"time"

	"countersign.io/countersign/identity"
)

const (
	// CheckEvery is how often a waiting timer checks the wall clock. Timers use the monotonic clock, which stops
	// while the machine sleeps and ignores clock steps.
	CheckEvery = 30 * time.Second
	// maxSkew is the largest ordinary skew. An SVID that begins further in the future was signed by a clock that was
	// ahead.
	maxSkew = time.Minute
	// MinJump is the least jump of the wall clock that the agent reacts to.
	MinJump = 2 * time.Second
)

// Now returns the wall clock time, for code that runs without an agent. It strips the monotonic reading of time.Now,
// which comparisons would otherwise use.
func Now() time.Time { return time.Now().Round(0) }

// InFuture reports whether a certificate that begins at notBefore was signed by a clock that was ahead.
func InFuture(notBefore, now time.Time) bool { return notBefore.After(now.Add(maxSkew)) }

// VerifyTime returns the time at which to verify a certificate: now, or notBefore if that is within the ordinary skew.
// The certificate will be valid before it matters, and an agent whose clock is a few seconds behind would otherwise get
// none.
func VerifyTime(notBefore, now time.Time) time.Time {
	if notBefore.After(now) && !InFuture(notBefore, now) {
		return notBefore
	}
	return now
}

// Misdated reports whether a member with a better clock should be asked instead of the one that has just signed an
// SVID. That is so if the SVID has not started, or if half of its lifetime is already over.
func Misdated(notBefore, notAfter, now time.Time) bool {
	signed := notBefore.Add(identity.Backdate)
	return notBefore.After(now) || now.Sub(signed) > max(identity.Backdate, notAfter.Sub(signed)/2)
}
