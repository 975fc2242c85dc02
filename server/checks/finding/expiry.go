package finding

import (
	"crypto/x509"
	"fmt"
	"time"
)

// This file decides when countersign check reports a certificate's expiry.

// LifeWarn is the remaining fraction of a certificate's lifetime below which a check warns.
const LifeWarn = 0.15

// soonRoot is how long before its expiry a root should have a successor, unless LifeWarn of its lifetime is shorter.
// Replacing a company's root takes time.
const soonRoot = 90 * 24 * time.Hour

// DescribeExpiry describes a certificate that has expired or expires soon; empty: neither.
func DescribeExpiry(c *x509.Certificate, now time.Time) (what string, ended bool) {
	name, at := fmt.Sprintf("%q", c.Subject.String()), c.NotAfter.UTC().Format(time.RFC3339)
	switch left, life := c.NotAfter.Sub(now), c.NotAfter.Sub(c.NotBefore); {
	case left <= 0:
		return name + " expired at " + at, true
	case left < min(soonRoot, time.Duration(LifeWarn*float64(life))):
		return name + " expires at " + at, false
	}
	return "", false
}
