package ca

import (
	"fmt"
	"sync/atomic"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// PrepareACME is PrepareX509 for the certificate of an ACME client, which differs in two ways.
//
// Its TTL may be up to seven days. One above identity.MaxX509TTL is signed by a second issuer that lasts long enough.
// While that cannot be made, the ordinary issuer signs, and the certificate ends with it.
//
// Its chain goes on with the cross-certificates of earlier roots, for verifiers whose roots were installed by hand.
func (c *CA) PrepareACME(iss identity.Issuance) (*PreparedX509, error) {
	now, is, err := c.issuerFor(iss.ID)
	if err != nil {
		return nil, err
	}
	if iss.TTL > identity.MaxX509TTL && iss.TTL <= identity.MaxACMETTL {
		is = c.issuerLasting(now, is, iss.TTL)
	}
	p, err := c.prepareX509(now, is, iss, identity.MaxACMETTL)
	if err == nil {
		p.crossSigned = true
	}
	return p, err
}

// longIssuer is the second issuer of an ordinary one, and is dropped with it. It is made only when a certificate needs
// it, because whoever steals its key can sign for as long as it lasts.
type longIssuer struct {
	issuer  atomic.Pointer[issuer] // nil: none was made
	retryAt time.Time              // after a failure; guarded by CA.mu
}

// covers reports whether no issuer of the same authority could give a longer certificate.
func (is *issuer) covers(now time.Time, ttl time.Duration) bool {
	return is != nil && !now.Before(is.cert.NotBefore) &&
		!is.cert.NotAfter.Before(times.Earlier(now.Add(ttl), is.authority.end))
}

// issuerLasting returns an issuer of the ordinary one's authority for a certificate with this TTL, or the longest that
// can be had.
func (c *CA) issuerLasting(now time.Time, ordinary *issuer, ttl time.Duration) *issuer {
	long := &ordinary.long
	if ordinary.covers(now, ttl) {
		return ordinary
	}
	if is := long.issuer.Load(); is.covers(now, ttl) {
		return is
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	// The key of an authority that has stopped signing meanwhile must not be opened.
	current := c.state.Load().issuer == ordinary
	if current && !long.issuer.Load().covers(now, ttl) && !now.Before(long.retryAt) {
		if err := c.makeLongIssuer(now, ordinary, ttl); err != nil {
			long.retryAt = c.cfg.Now().Add(maxRetry)
			c.cfg.Log.Error("cannot create a long-lived issuing CA, so ACME certificates get a shorter lifetime than "+
				"their accounts allow", "error", err)
		}
	}
	if is := long.issuer.Load(); is != nil && !now.Before(is.cert.NotBefore) &&
		is.cert.NotAfter.After(ordinary.cert.NotAfter) {
		return is
	}
	return ordinary
}

// makeLongIssuer makes an issuer that covers the TTL until the ordinary one is renewed. The caller holds mu.
func (c *CA) makeLongIssuer(now time.Time, ordinary *issuer, ttl time.Duration) error {
	a := ordinary.authority
	is, err := c.makeIssuer(now, a.record, ttl+c.cfg.IssuerTTL/2)
	if err == nil {
		_, err = c.makeOwn(now, is, nil) // proves its signatures; the certificate is not used
	}
	if err != nil {
		return fmt.Errorf("cannot create an issuing CA (certificate lifetime %v, authority %s): %w",
			ttl, a.id, err)
	}
	c.cfg.Log.Info("created this member's issuing CA certificate", "authority", a.id, "not_after", is.cert.NotAfter)
	ordinary.long.issuer.Store(is)
	return nil
}
