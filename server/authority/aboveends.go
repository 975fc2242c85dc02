package authority

import (
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/checks"
)

// This file handles upstream certificates that are about to expire, and roots that the upstream has withdrawn.

// mostNotice is the longest advance warning of an upstream certificate's expiry.
const mostNotice = 365 * 24 * time.Hour

// firstAbove is the certificate above an x509 authority that ends first; nil: there is none.
func firstAbove(a *identity.Authority) *x509.Certificate {
	if a.Kind != identity.AuthorityX509 || len(a.Roots) == 0 {
		return nil
	}
	var first *x509.Certificate
	for _, der := range append([][]byte{a.Roots[0]}, a.Chain...) {
		if c, err := x509.ParseCertificate(der); err == nil && (first == nil || c.NotAfter.Before(first.NotAfter)) {
			first = c
		}
	}
	return first
}

// nearsEnd reports whether an upstream's certificate should have been replaced by now. A company gets a third of the
// lifetime to do so. An upstream cluster's schedule takes until the last sixth, so its own threshold applies.
func (s *Service) nearsEnd(c *x509.Certificate, now time.Time) bool {
	if c == nil {
		return false
	}
	life := c.NotAfter.Sub(c.NotBefore)
	notice := life / 3
	if s.belowCluster() {
		notice = time.Duration(checks.LifeWarn * float64(life))
	}
	return c.NotAfter.Sub(now) < min(notice, mostNotice)
}

// belowCluster reports whether the upstream is a Countersign cluster.
func (s *Service) belowCluster() bool {
	return rollout.HasUpstreamCluster(s.cfg.State.Foreign(), s.cfg.State.Authorities())
}

// chainHasAged reports whether a certificate above the authority has come near its end since the authority was signed.
// The upstream may have renewed that certificate long ago, which only a new authority shows.
func (s *Service) chainHasAged(a *identity.Authority, now time.Time) bool {
	c := firstAbove(a)
	return s.nearsEnd(c, now) && !s.nearsEnd(c, times.Later(a.NotBefore, a.PreparedAt))
}

// renewalAdvice tells an operator what to do about an expiring or expired certificate above the active x509 authority.
func (s *Service) renewalAdvice(a *identity.Authority, now time.Time) string {
	const hurry = "`countersign bundle rotate --kind x509`"
	for _, next := range s.cfg.State.Authorities() {
		if next.Kind == a.Kind && next.State == identity.AuthorityPrepared && whyUnusable(&next, now) == "" &&
			!s.nearsEnd(firstAbove(&next), now) {
			see := "countersign authority list"
			if s.rotating(a.Kind) {
				see = "countersign bundle status"
			}
			return "wait for the next authority, which is already signed by a newer certificate and becomes active " +
				"once everyone trusts it. To see its progress, run: `" + see + "`"
		}
	}
	switch {
	case s.belowCluster():
		return "find out why the upstream cluster has not replaced that certificate. This cluster then follows " +
			"automatically. In the upstream cluster, run: `countersign check`"
	case whyUnusable(a, now) != "":
		return fmt.Sprintf("renew that certificate at %s. No SVIDs can be issued until you do. The leader then gets "+
			"a new authority within a minute", a.Upstream)
	case s.rotating(a.Kind):
		return fmt.Sprintf("renew that certificate at %s, or no SVIDs can be issued after it expires. The next "+
			"authority will use the renewed certificate. To switch sooner, wait until \"countersign bundle status\" "+
			"shows that the current rotation is done, and then run: %s",
			a.Upstream, hurry)
	}
	return fmt.Sprintf("renew that certificate at %s, or no SVIDs can be issued after it expires. The next authority "+
		"will use the renewed certificate. To switch right after the renewal, run: %s", a.Upstream, hurry)
}

// aboveEnded says that a certificate above the active x509 authority has ended, and what to do; empty: none has.
func (s *Service) aboveEnded() string {
	a, ok := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive)
	if !ok {
		return ""
	}
	now := s.cfg.Now()
	c := firstAbove(a)
	if c == nil || now.Before(c.NotAfter) {
		return ""
	}
	return endOfAbove(c, now) + ". To fix this, " + s.renewalAdvice(a, now)
}

// endOfAbove names a certificate of the upstream, and its end.
func endOfAbove(c *x509.Certificate, now time.Time) string {
	ends := "expires"
	if !now.Before(c.NotAfter) {
		ends = "expired"
	}
	return fmt.Sprintf("the upstream CA certificate %q %s at %s",
		c.Subject.String(), ends, c.NotAfter.UTC().Format(time.RFC3339))
}

// UpstreamEnds is when the first certificate above the active x509 authority ends; zero: there is none.
func (s *Service) UpstreamEnds() time.Time {
	if a, ok := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive); ok {
		if c := firstAbove(a); c != nil {
			return c.NotAfter
		}
	}
	return time.Time{}
}

// rootWithdrawn reports whether a company's CA has withdrawn the root of an authority since that was prepared. Such an
// authority must never sign, because its root was a mistake, came from a member with old files, or was stolen. Roots
// that were stored before the authority prove nothing, since a signature can arrive ahead of its root. Below an
// upstream cluster, belowLostRoots decides instead.
func (s *Service) rootWithdrawn(prepared *identity.Authority) bool {
	above := s.upstreamBundle()
	return len(prepared.Roots) > 0 && above.Revision > prepared.Revision && !s.belowCluster() &&
		!rootcert.In(prepared.Anchor(), above.X509...)
}

// givenUpWait is how long a root must stay withdrawn before the leader revokes the retired authorities under it. The
// upstream may have omitted the root by mistake, and its other downstream clusters need time to move too.
const givenUpWait = 24 * time.Hour

// givenUpPoll is how often the leader checks whether a withdrawn root is still in use.
const givenUpPoll = 10 * time.Minute

// onGivenUp returns the retired, unexpired x509 authorities that keep a withdrawn root in the bundle.
func onGivenUp(all []identity.Authority, vouched [][]byte, now time.Time) []identity.Authority {
	if len(vouched) == 0 { // the upstream has not sent its roots
		return nil
	}
	kept := slices.Clone(vouched)
	var out []identity.Authority
	for _, a := range all {
		if a.Kind == identity.AuthorityX509 &&
			(a.State == identity.AuthorityActive || a.State == identity.AuthorityPrepared) {
			kept = append(kept, a.Anchor())
		}
	}
	for _, a := range all {
		retired := a.State == identity.AuthorityRetiring || a.State == identity.AuthorityTainted
		if a.Kind == identity.AuthorityX509 && retired && len(a.Roots) > 0 && now.Before(a.NotAfter) &&
			!contains(kept, a.Roots[0]) {
			out = append(out, a)
		}
	}
	return out
}
