package rpc

import (
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

// A connection is served until the SVID of its handshake ends. An agent that renews that SVID over the connection may
// have it extended, which spares both sides a handshake. That grants nothing new: whoever holds the connection has just
// been given an SVID with which it could make another. The handshake's certificate still decides everything else, such
// as whether its authority counts and whether the agent was evicted since.

// maxExtensions is how often a connection is extended: about eight hours with the default lifetime. Agents therefore
// spread over all members in the end, whatever a member believes its share to be.
const maxExtensions = 15

// ErrExpired ends a stream, or refuses a call, that has outlasted its connection's SVID.
var ErrExpired = fmt.Errorf("%w: the SVID that authenticated this connection has expired. Reconnect with a renewed "+
	"SVID", identity.ErrUnauthenticated)

// ServedUntil returns when the connection's calls are refused: at Expires, or later after Extend.
func (c Caller) ServedUntil() time.Time {
	if c.shared != nil {
		if until := c.shared.extended.Load(); until != nil && until.After(c.Expires) {
			return *until
		}
	}
	return c.Expires
}

// Extend serves an agent's connection until a renewed SVID ends, and reports whether it does. It does not if that SVID
// is under another authority than the handshake's certificate, or outlasts that certificate's issuer, because
// the check of its authority would then refuse the connection too early.
func (c Caller) Extend(authority string, until time.Time) bool {
	if c.Kind != Agent || c.shared == nil {
		return false
	}
	// Authority has found the authority, and so the chain has an issuer.
	if known := c.shared.authority.Load(); known == nil || *known != authority || until.After((*c.Chain)[1].NotAfter) {
		return false
	}
	if c.shared.extensions.Add(1) > maxExtensions {
		return false
	}
	c.shared.extended.Store(&until)
	return true
}

// Expiry is a timer for the end of a stream, which may be put off while the timer runs.
type Expiry struct {
	*time.Timer
	now, until func() time.Time
	setFor     time.Time
}

// NewExpiry starts a timer that fires at until, such as Caller.ServedUntil. The caller must stop it.
func NewExpiry(now, until func() time.Time) *Expiry {
	at := until()
	return &Expiry{Timer: time.NewTimer(at.Sub(now())), now: now, until: until, setFor: at}
}

// Reached is called after the timer has fired. If the end was put off, it starts the timer again and returns false.
func (e *Expiry) Reached() bool {
	at := e.until()
	if !at.After(e.setFor) {
		return true
	}
	e.setFor = at
	e.Reset(at.Sub(e.now()))
	return false
}
