package cache

import (
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

var errStillRevoked = fmt.Errorf("%w: cannot replace a revoked SVID, because the member that answered has not "+
	"received the revocation yet",
	identity.ErrUnavailable)

// ReplaceRevoked treats the workloads with a revoked SVID as if their entries had changed, and returns their number.
// From now on, no response with such an SVID is taken.
func (c *Cache) ReplaceRevoked(set *revocation.Set, now time.Time) (n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if set.Len() == 0 {
		set = nil
	}
	if set == c.revoked {
		return 0
	}
	if c.revoked = set; set == nil {
		return 0
	}
	for _, w := range c.byKey {
		if w.facts == nil {
			w.facts = factsOf(w.svids)
		}
		if !c.covers(w.facts, now) && !c.covers(w.siblings, now) {
			continue
		}
		w.keepNone()
		if w.changedAt.IsZero() {
			n++
			c.change(w, 0, now)
		}
	}
	return n
}

// anyRevoked parses nothing while there are no revocations.
func (c *Cache) anyRevoked(svids []identity.X509SVID, now time.Time) bool {
	return c.revoked != nil && c.covers(factsOf(svids), now)
}

func (c *Cache) covers(facts []revocation.SVID, now time.Time) bool {
	return slices.ContainsFunc(facts, func(v revocation.SVID) bool { return c.revoked.Covers(&v, now) != nil })
}

func factsOf(svids []identity.X509SVID) (facts []revocation.SVID) {
	for i := range svids {
		if leaf, err := x509.ParseCertificate(svids[i].Chain[0]); err == nil { // it was verified
			facts = append(facts, revocation.OfCertificate(svids[i].ID, leaf))
		}
	}
	return facts
}
