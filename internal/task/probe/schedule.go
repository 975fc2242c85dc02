package probe

import (
	"errors"
	"time"
)

const (
	// Interval is the time from a success to the next try.
	Interval = 5 * time.Minute
	// Grace is how long a failure lasts before it deserves a warning. The restart of a service takes less.
	Grace = 30 * time.Second
	// RejectionPause is how long only real uses repeat a rejected credential, because services lock accounts. Vault's
	// default is to lock a role, for all members, after five failed logins that are less than 15 minutes apart.
	RejectionPause = time.Hour

	timeout = 25 * time.Second // of one try; it is below Grace, so that a client can explain why it gave up
	// freshFor is the age up to which a check accepts a result. Any reader can run checks, so it bounds their load on
	// the outside services.
	freshFor = 5 * time.Second
)

// pauses returns how long after a result the next try is due, and how soon a check may ask for one. failingFor is the
// age of the failure at that result. One try falls on the end of Grace, to confirm the failure. Later pauses double.
func pauses(r Result, failingFor time.Duration) (due, earliest time.Duration) {
	switch {
	case r.State != StateFailing:
		return Interval, freshFor
	case errors.Is(r.Err, Rejected):
		return RejectionPause, RejectionPause
	case failingFor < Grace:
		return min(Grace/3, Grace-failingFor), freshFor
	}
	return min(failingFor, time.Minute), freshFor
}
