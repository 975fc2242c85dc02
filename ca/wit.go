package ca

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"fmt"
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
	Mark uint64 `json:"_revision,omitempty,string"` // revocation.MarkClaim
}

// PreparedWIT is a WIT-SVID that was checked and is not signed yet. It is good for one Issue.
type PreparedWIT struct {
	preparedToken
	claims witClaims
}

// PrepareWIT is PrepareJWT for a WIT-SVID that is bound to a P-256 key. The JWT authority signs it, so both kinds of
// token share lifetimes, rotations and taints.
func (c *CA) PrepareWIT(id spiffeid.ID, key *ecdsa.PublicKey, ttl time.Duration) (*PreparedWIT, error) {
	var malformed error
	if CheckPublicKey(key) != nil || key.Curve != elliptic.P256() {
		malformed = fmt.Errorf("%w: the key of a WIT-SVID must be ECDSA P-256", identity.ErrInvalid)
	}
	p := &PreparedWIT{}
	if err := p.prepare(c, "WIT-SVID", id, ttl, malformed); err != nil {
		return nil, err
	}
	p.claims = witClaims{Subject: id.String(), ID: rand.Text(), IssuedAt: p.issued.Unix(), Expiry: p.expires.Unix()}
	p.claims.Mark = p.mark
	p.claims.Confirmation.Key = jose.JSONWebKey{Key: key, Algorithm: string(jose.ES256)}
	return p, nil
}

// TokenID returns the token's jti.
func (p *PreparedWIT) TokenID() string { return p.claims.ID }

// Issue signs what was prepared. Its errors are those of PreparedJWT.Issue.
func (p *PreparedWIT) Issue() (token string, err error) { return p.sign(p.signer.wit, &p.claims) }
