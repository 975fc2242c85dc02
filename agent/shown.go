package agent

import (
	"maps"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// shown holds the bundles as served to programs during one period. They omit expired roots, because Java refuses a
// bundle that has one. The agent itself uses the complete bundles.
type shown struct {
	all          map[spiffeid.TrustDomain]*identity.Bundle
	ownOnly      map[spiffeid.TrustDomain]*identity.Bundle // shared by every Update that federates with nobody
	ended        map[spiffeid.TrustDomain]int              // how many roots have ended
	since, until time.Time                                 // the period in which it is valid; zero: unbounded
}

// shownAt returns the bundles to serve. The pointer stays the same until another root expires.
func (t *trust) shownAt(now time.Time) *shown {
	if s := t.showing.Load(); s != nil && !now.Before(s.since) && (s.until.IsZero() || !now.After(s.until)) {
		return s
	}
	s := &shown{all: maps.Clone(t.all), ended: map[spiffeid.TrustDomain]int{}}
	for td, b := range t.all {
		live, since, until := identity.LiveRoots(b.X509, now)
		if since.After(s.since) {
			s.since = since
		}
		if !until.IsZero() && (s.until.IsZero() || until.Before(s.until)) {
			s.until = until
		}
		if n := len(b.X509) - len(live); n > 0 {
			s.ended[td] = n
			// If all our own roots have expired, keep them: a program would otherwise get no response at all, and it
			// can see the expiry itself.
			if len(live) > 0 || td != t.td {
				rest := *b
				rest.X509 = live
				s.all[td] = &rest
			}
		}
	}
	s.ownOnly = map[spiffeid.TrustDomain]*identity.Bundle{t.td: s.all[t.td]}
	t.showing.Store(s)
	return s
}

// showRoots notifies every stream when a root expires, and logs it. last is its previous result.
func (a *Agent) showRoots(last *shown, now time.Time) *shown {
	t := a.trust.Load()
	if t == nil {
		return last
	}
	s := t.shownAt(now)
	if last == nil {
		last = &shown{}
	}
	if maps.Equal(s.ended, last.ended) { // setTrust reports all other changes
		return s
	}
	for td, n := range s.ended {
		if last.ended[td] == n {
			continue
		}
		if left := len(t.all[td].X509) - n; left > 0 {
			a.log.Info("roots of a bundle have ended: programs are told of the others",
				"trust_domain", td.Name(), "ended", n, "left", left)
		} else {
			a.log.Warn("every root of a bundle has ended: "+
				"nothing of that trust domain can be verified until another one comes", "trust_domain", td.Name())
		}
	}
	a.cache.bundlesChanged()
	return s
}
