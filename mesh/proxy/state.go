package proxy

import (
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
)

// The proxy's own reasons for a denial or a cut. Package intention has those of the rules.
const (
	reasonNoIdentity   = "the proxy has no valid SVID"
	reasonNoRules      = "the proxy has no valid rules"
	reasonNotFederated = "the peer's trust domain is not federated"
	reasonRevoked      = "the peer's authority is revoked"
	reasonRevokedSVID  = "the peer's SVID is revoked"
	reasonBadSVID      = "the peer's certificate is not a valid X.509-SVID"
	reasonPeerEnded    = "the SVID that the peer showed has ended"
	reasonHandshake    = "the TLS handshake failed"
	reasonPlaintext    = "the client did not speak TLS"
	reasonLimit        = "too many connections"
	reasonStopping     = "the proxy is stopping"
	reasonNeedsHTTP    = "an HTTP rule now applies, and the connection was not parsed"
	reasonMalformed    = intention.ReasonMalformed
	reasonResets       = "too many HTTP/2 streams were reset"
	reasonProxyHeader  = "the client sent its own PROXY header"

	reasonPeerWithdrawn = "the peer's SVID has expired, and nothing grants its SPIFFE ID any more"

	reasonStrict       = "the namespace is strict, and the connection is plaintext"
	reasonLateHello    = "the mesh's handshake came after the program's greeting"
	reasonNoAnswer     = "the directory gave no answer about the address"
	reasonUnreachable  = "the directory refuses the address"
	reasonOutside      = mesh.ReasonNotListed
	reasonOutsideRules = "the rules about the destination are too many or unreadable"
	reasonNotOutside   = "the destination is no longer outside the mesh"
)

// state is all that was pushed into the proxy. It is immutable once it is stored.
type state struct {
	creds    *credentials // nil: no identity
	credsEnd deadline
	name     string // of the latest SVID, even if it was withdrawn
	revoked  map[string]bool
	held     bool // see AwaitRevoked

	revocations *revocation.Set
	generation  uint64 // counts the changes of revocations

	rules    *intention.Set // nil: none
	rulesFor string
	rulesEnd deadline

	hasMode, permissive bool // see SetMode
	permissiveEgress    bool // see SetMode; never together with permissive
}

// restrictsEgress reports whether a call to the outside needs an annotation or an intention.
func (s *state) restrictsEgress() bool { return !s.permissive && !s.permissiveEgress }

// deadline is a time on the wall clock, with a limit on the monotonic clock. The one that comes first counts, so a
// suspend does not extend it, and a clock that is set back does not extend it beyond the SVID's whole lifetime.
type deadline struct{ at, limit time.Time }

// moveTo sets the deadline. from is the result of state.earliestTime. The same time again changes nothing, whatever the
// wall clock has done meanwhile.
func (d *deadline) moveTo(t, from time.Time) {
	if t = t.Round(0); !t.Equal(d.at) {
		d.at, d.limit = t, time.Now().Add(t.Sub(from))
	}
}

func (d deadline) left(now time.Time) time.Duration {
	return min(d.at.Sub(now), time.Until(d.limit))
}

// earliestTime returns the earliest that the true time can be, which is the start of the SVID. The wall clock may be
// ahead and be corrected later. A limit that was measured by it would then end an SVID that is still valid.
func (s *state) earliestTime(now time.Time) time.Time {
	if s.creds != nil && s.creds.cert.Leaf.NotBefore.Before(now) {
		return s.creds.cert.Leaf.NotBefore
	}
	return now
}

func (d deadline) String() string { return d.at.UTC().Format(time.RFC3339) }

func (s *state) hasIdentity(now time.Time) bool {
	return s.creds != nil && !s.held && s.credsEnd.left(now) > 0
}

func (s *state) hasRules(now time.Time) bool {
	return s.rules != nil && s.rulesFor == s.name && s.rulesEnd.left(now) > 0
}

// revokes reports whether the peer's SVID is revoked. It looks that up once for each change, not for each request.
func (s *state) revokes(p *peer, now time.Time) bool {
	if p.cleared.Load() == s.generation {
		return false
	}
	if s.revocations.Covers(&p.svid, now) != nil {
		return true
	}
	p.cleared.Store(s.generation)
	return false
}

// untilExpiry returns how long it is until something in the state ends.
func (s *state) untilExpiry(now time.Time) time.Duration {
	wait := 365 * 24 * time.Hour
	ends := []time.Duration{s.credsEnd.left(now), s.rulesEnd.left(now)}
	if s.rules != nil {
		ends = append(ends, s.rules.NextExpiry(now).Sub(now))
	}
	for _, left := range ends {
		if left > 0 {
			wait = min(wait, left)
		}
	}
	return wait
}

// SetIdentity replaces the SVID and the bundles, which the caller must not modify afterwards. Open connections stay,
// unless the name has changed or their peer's trust domain has no bundle any more. A nil svid withdraws the identity
// and closes all of them, so do not pass nil when the agent is merely away.
func (p *Proxy) SetIdentity(svid *x509svid.SVID, bundles *x509bundle.Set) {
	p.change(func(s *state) {
		s.creds = nil
		if svid != nil && len(svid.Certificates) > 0 && bundles != nil {
			s.creds, s.name = newCredentials(svid, bundles, s.revoked, p.cfg.Now), svid.ID.String()
			s.credsEnd.moveTo(svid.Certificates[0].NotAfter, s.earliestTime(p.cfg.Now()))
		}
	})
}

// SetRules replaces the rules. They count until validUntil, and only while to is the SVID's name. A nil set withdraws
// them. When SetRules returns, the connections and requests that the rules forbid are closed.
func (p *Proxy) SetRules(to spiffeid.ID, set *intention.Set, validUntil time.Time) {
	p.change(func(s *state) {
		s.rules, s.rulesFor = set, to.String()
		s.rulesEnd.moveTo(validUntil, s.earliestTime(p.cfg.Now()))
	})
}

// AwaitRevoked keeps the proxy from using its SVID until SetRevoked is called. Call it before Run.
func (p *Proxy) AwaitRevoked() { p.change(func(s *state) { s.held = true }) }

// SetRevoked replaces the subject key IDs, in hex, of compromised authorities. A peer with one of them in its chain is
// refused, and its connections are closed. An authority that merely leaves the bundle closes nothing, because that is
// how every rotation ends.
func (p *Proxy) SetRevoked(keyIDs []string) {
	revoked := map[string]bool{}
	for _, id := range keyIDs {
		revoked[strings.ToLower(id)] = true
	}
	p.change(func(s *state) {
		if s.creds != nil && !maps.Equal(revoked, s.revoked) {
			s.creds = newCredentials(s.creds.svid, s.creds.bundles, revoked, p.cfg.Now)
		}
		s.revoked, s.held = revoked, false
	})
}

// SetRevocations replaces the revoked SVIDs. When it returns, the connections of those peers are closed. It is for
// package feed.
func (p *Proxy) SetRevocations(set *revocation.Set) {
	p.change(func(s *state) { s.revocations, s.generation = set, s.generation+1 })
}

// verifyUnrevoked is for a handshake whose connection is not decided afterwards, or must not be shown our certificate.
func (p *Proxy) verifyUnrevoked(creds *credentials, chain []*x509.Certificate) (*peer, error) {
	peer, err := creds.verify(chain)
	if err == nil && p.state.Load().revokes(peer, p.cfg.Now()) {
		return nil, errRevokedSVID
	}
	return peer, err
}

// change stores an edited state and decides everything that is open again.
//
// Nothing slips between the two steps. A connection loads the state and enters the table under p.mu, and a request
// does so under its connection's mu. The review takes those locks after the store. So each one either sees the new
// state or is seen by the review.
func (p *Proxy) change(edit func(*state)) {
	p.changing.Lock()
	defer p.changing.Unlock()
	s := *p.state.Load()
	edit(&s)
	p.state.Store(&s)
	if p.Ready() == nil {
		p.started()
	}
	conns := p.openConns()
	now := p.cfg.Now()
	p.alarm.set(time.Now().Add(s.untilExpiry(now)))
	for _, c := range conns {
		c.review(&s, now)
	}
}

// Ready returns nil, or the reason why the proxy refuses connections. The reason contains no name.
func (p *Proxy) Ready() error {
	s, now := p.state.Load(), p.cfg.Now()
	switch {
	case p.life.Err() != nil:
		return errors.New(reasonStopping)
	case s.creds == nil:
		return errors.New("no SVID is available. Check that the agent is running and gives this process an identity")
	case s.held:
		return errors.New("the list of revoked authorities has not arrived yet. Check that the agent can reach a " +
			"member")
	case !s.hasIdentity(now):
		return fmt.Errorf("the SVID expired at %s. Check the agent and this machine's clock", s.credsEnd)
	case p.cfg.Mesh != nil && !s.hasMode:
		return errors.New("the proxy has not received the namespace's mode for mutual TLS (strict or permissive) " +
			"yet. Check that the agent can reach a member that has the mesh enabled")
	case len(p.cfg.Inbound) == 0 && p.cfg.Mesh == nil || s.hasRules(now):
		return nil
	case s.rules == nil || s.rulesFor != s.name:
		return errors.New("the intentions have not arrived yet. Check that the agent can reach a member, and that " +
			"both support intentions")
	}
	return fmt.Errorf("the cached intentions expired at %s. Check that the agent can reach a member", s.rulesEnd)
}
