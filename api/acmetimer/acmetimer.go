// Package acmetimer defines the timer of an ACME host, which a command prints and a rotation waits for.
package acmetimer

import "time"

// Period returns how often a host fetches the roots and tries to renew, if its certificates last for ttl.
func Period(ttl time.Duration) time.Duration {
	return max(time.Second, min(time.Hour, ttl/12).Truncate(time.Second))
}
