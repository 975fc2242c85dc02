package trust

import (
	"maps"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// Served holds the bundles as served to programs during one period. They omit expired roots, because Java refuses a
// bundle that has one. The agent itself uses the complete bundles.
type Served struct {
	all          map[spiffeid.TrustDomain]*identity.Bundle
	ownOnly      map[spiffeid.TrustDomain]*identity.Bundle // shared by every Update that federates with nobody
	Expired      map[spiffeid.TrustDomain]int              // how many roots have ended
	since, until time.Time                                 // the period in which it is valid; zero: unbounded
}

// ServedAt returns the bundles to serve. The pointer stays the same until another root expires.
func (t *Bundles) ServedAt(now time.Time) *Served {
	if s := t.served.Load(); s != nil && !now.Before(s.since) && (s.until.IsZero() || !now.After(s.until)) {
		return s
	}
	s := &Served{all: maps.Clone(t.All), Expired: map[spiffeid.TrustDomain]int{}}
	for td, b := range t.All {
		live, since, until := identity.LiveRoots(b.X509, now)
		s.since = times.Later(s.since, since)
		if !until.IsZero() && (s.until.IsZero() || until.Before(s.until)) {
			s.until = until
		}
		if n := len(b.X509) - len(live); n > 0 {
			s.Expired[td] = n
			// If all our own roots have expired, keep them: a program would otherwise get no response at all, and it
			// can see the expiry itself.
			if len(live) > 0 || td != t.Domain {
				rest := *b
				rest.X509 = live
				s.all[td] = &rest
			}
		}
	}
	s.ownOnly = map[spiffeid.TrustDomain]*identity.Bundle{t.Domain: s.all[t.Domain]}
	t.served.Store(s)
	return s
}

// ServedTo returns the bundles for a workload with these SVIDs.
func (t *Bundles) ServedTo(svids []identity.X509SVID, now time.Time) map[spiffeid.TrustDomain]*identity.Bundle {
	show := t.ServedAt(now)
	out := show.ownOnly
	for i := range svids {
		for _, td := range svids[i].FederatesWith {
			b := show.all[td]
			if b == nil || td == t.Domain {
				continue
			}
			if len(out) == 1 {
				out = map[spiffeid.TrustDomain]*identity.Bundle{t.Domain: show.all[t.Domain]}
			}
			out[td] = b
		}
	}
	return out
}
