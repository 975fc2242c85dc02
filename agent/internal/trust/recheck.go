package trust

import (
	"time"

	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
)

// Recheck decides which SVIDs a trust no longer accepts. It caches the result for each shared chain.
type Recheck struct {
	t       *Bundles
	revoked *distrust.List
	now     time.Time
	known   map[*byte]bool
}

// RecheckAt returns a check of SVIDs against t and the revoked keys at the given time. It is not safe for concurrent
// use.
func (t *Bundles) RecheckAt(now time.Time, revoked *distrust.List) *Recheck {
	return &Recheck{t: t, revoked: revoked, now: now, known: map[*byte]bool{}}
}

// distrusted reports whether an SVID must be replaced, because its authority is tainted or its chain no longer leads to
// the bundle. That also applies to one that was valid on arrival but is not now, because a clock was wrong.
func (g *Recheck) distrusted(s *identity.X509SVID) bool {
	if g.t.Ending[s.Authority].Tainted || clock.InFuture(s.NotBefore, g.now) || !g.now.Before(s.NotAfter) {
		return true
	}
	if len(s.Chain) < 2 || len(s.Chain[1]) == 0 {
		return false
	}
	key := &s.Chain[1][0]
	broken, ok := g.known[key]
	if !ok {
		_, err := g.t.issuer(s.Chain[1:], clock.VerifyTime(s.NotBefore, g.now))
		// A revoked authority below an upstream still leads to the bundle, because the upstream's root stays there.
		broken = err != nil || len(g.revoked.Roots(s.Chain[1:])) < len(s.Chain[1:])
		g.known[key] = broken
	}
	return broken
}

// AnyDistrusted reports whether one of the SVIDs must be replaced, and over which period to spread the replacements.
func (g *Recheck) AnyDistrusted(svids []identity.X509SVID) (up bool, within time.Duration) {
	for i := range svids {
		if g.distrusted(&svids[i]) {
			up, within = true, max(within, g.t.Ending[svids[i].Authority].Spread)
		}
	}
	return up, within
}
