package ca

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// witClaims are those of a WIT-SVID (section 3). It has no aud and no iss, so that no consumer of JWT-SVIDs or of OIDC
// tokens accepts it (sections 3.7 and 3.8).
type witClaims struct {
	Subject      string `json:"sub"`
	ID           string `json:"jti"`
	IssuedAt     int64  `json:"iat"`
	Expiry       int64  `json:"exp"`
	Confirmation struct {
		Key jose.JSONWebKey `json:"jwk"`
	} `json:"cnf"`
}

// PreparedWIT is a WIT-SVID that was checked and is not signed yet. It is good for one Issue.
type PreparedWIT struct {
	ca     *CA
	signer *jwtSigner
	claims witClaims
	used   atomic.Bool
}

// PrepareWIT is PrepareJWT for a WIT-SVID that is bound to a P-256 key. The JWT authority signs it, so both kinds of
// token share lifetimes, rotations and taints.
func (c *CA) PrepareWIT(id spiffeid.ID, key *ecdsa.PublicKey, ttl time.Duration) (*PreparedWIT, error) {
	fail := func(err error) (*PreparedWIT, error) {
		return nil, fmt.Errorf("preparing WIT-SVID for %.200q: %w", id, err)
	}
	if err := c.checkID(id); err != nil {
		return fail(err)
	}
	if identity.RoleOf(id) != identity.RoleWorkload {
		return fail(fmt.Errorf("%w: members and agents have no tokens", identity.ErrDenied))
	}
	if CheckPublicKey(key) != nil || key.Curve != elliptic.P256() {
		return fail(fmt.Errorf("%w: its key must be on P-256", identity.ErrInvalid))
	}
	ttl, err := checkTTL(ttl, c.cfg.JWTTTL, identity.MaxJWTTL)
	if err != nil {
		return fail(err)
	}
	now := c.cfg.Now()
	signer, err := c.state.Load().jwtAt(now)
	if err != nil {
		return nil, err
	}
	p := &PreparedWIT{ca: c, signer: signer, claims: witClaims{
		Subject: id.String(), ID: rand.Text(), IssuedAt: now.Unix(),
		Expiry: earlier(now.Add(ttl), signer.notAfter).Unix(),
	}}
	p.claims.Confirmation.Key = jose.JSONWebKey{Key: key, Algorithm: string(jose.ES256)}
	return p, nil
}

// Authority returns the ID of the JWT authority that will sign.
func (p *PreparedWIT) Authority() string { return p.signer.kid }

// TokenID returns the token's jti.
func (p *PreparedWIT) TokenID() string { return p.claims.ID }

// ExpiresAt returns the token's expiry.
func (p *PreparedWIT) ExpiresAt() time.Time { return time.Unix(p.claims.Expiry, 0).UTC() }

// Issue signs what was prepared. Its errors are those of PreparedJWT.Issue.
func (p *PreparedWIT) Issue() (token string, err error) {
	fail := func(err error) (string, error) {
		return "", fmt.Errorf("issuing WIT-SVID for %s: %w", p.claims.Subject, err)
	}
	if p.used.Swap(true) {
		return fail(fmt.Errorf("%w: it was issued already", identity.ErrPrecondition))
	}
	if !p.ca.state.Load().vouched[p.signer.kid] {
		return fail(fmt.Errorf("%w: authority %s is no longer trusted: try again",
			identity.ErrUnavailable, p.signer.kid))
	}
	alg, err := jwtAlgorithm(p.signer.key.Public())
	if err != nil {
		return fail(err)
	}
	header, err := json.Marshal(map[string]string{
		"alg": string(alg), "kid": identity.WITKeyID(p.signer.kid), "typ": identity.WITType,
	})
	if err != nil {
		return fail(err)
	}
	signer := *p.signer
	signer.header = base64.RawURLEncoding.EncodeToString(header) + "."
	if token, err = signer.sign(&p.claims); err != nil {
		return fail(err)
	}
	return token, nil
}
