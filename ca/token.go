package ca

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// preparedToken is what a PreparedJWT and a PreparedWIT have in common.
type preparedToken struct {
	ca              *CA
	kind            string // for errors
	signer          *jwtSigner
	id              spiffeid.ID
	issued, expires time.Time // whole seconds, as the token carries them
	mark            uint64    // see Config.Mark
	used            atomic.Bool
}

// prepare checks a request and chooses its signer and times. malformed is the result of the kind's own checks.
func (p *preparedToken) prepare(c *CA, kind string, id spiffeid.ID, ttl time.Duration, malformed error) error {
	fail := func(err error) error { return fmt.Errorf("preparing %s for %.200q: %w", kind, id, err) }
	if err := c.checkID(id); err != nil {
		return fail(err)
	}
	if identity.RoleOf(id) != identity.RoleWorkload {
		return fail(fmt.Errorf("%w: tokens are not issued for the SPIFFE IDs of members and agents, because a token "+
			"could be replayed. Use a workload's SPIFFE ID",
			identity.ErrDenied))
	}
	if malformed != nil {
		return fail(malformed)
	}
	ttl, err := checkTTL(ttl, c.cfg.JWTTTL, identity.MaxJWTTL)
	if err != nil {
		return fail(err)
	}
	if p.mark, err = c.mark(id); err != nil {
		return err
	}
	now := c.cfg.Now()
	if p.signer, err = c.state.Load().jwtAt(now); err != nil {
		return err
	}
	p.ca, p.kind, p.id = c, kind, id
	p.issued = now.UTC().Truncate(time.Second)
	p.expires = times.Earlier(now.Add(ttl), p.signer.notAfter).UTC().Truncate(time.Second)
	return nil
}

// KeyID returns the ID of the JWT authority that will sign, for the audit record that precedes the signature. It is a
// JWT-SVID's kid.
func (p *preparedToken) KeyID() string { return p.signer.kid }

// ExpiresAt returns the token's expiry.
func (p *preparedToken) ExpiresAt() time.Time { return p.expires }

// sign signs once, and only while the authority is trusted.
func (p *preparedToken) sign(signer jose.Signer, claims any) (string, error) {
	fail := func(err error) (string, error) { return "", fmt.Errorf("issuing %s for %s: %w", p.kind, p.id, err) }
	if p.used.Swap(true) {
		return fail(fmt.Errorf("%w: the token was already issued", identity.ErrPrecondition))
	}
	if !p.ca.state.Load().vouched[p.signer.kid] {
		return fail(fmt.Errorf("%w: signing authority %s is no longer trusted (it was withdrawn during this "+
			"request). Try again",
			identity.ErrUnavailable, p.signer.kid))
	}
	token, err := signClaims(signer, claims)
	if err != nil {
		return fail(fmt.Errorf("signing: %w", err))
	}
	return token, nil
}
