package kubejoin

import (
	"context"
	"fmt"
	"slices"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
)

// origin is the part of a token that the API server's settings decide. A token stops working as soon as the cluster
// drops its key, its issuer or its audience, which may be long before a renewal is due.
type origin struct {
	keyID, issuer string
	audiences     []string // sorted
}

func (o origin) equal(other origin) bool {
	return o.keyID == other.keyID && o.issuer == other.issuer && slices.Equal(o.audiences, other.audiences)
}

// originOf returns the zero value for a token that is no JWT. It verifies nothing, so the result may only decide when
// the members replace their own token. In particular, it must not decide which issuers the tokens of pods may have.
func originOf(token []byte) origin {
	parsed, err := jwt.ParseSigned(string(token),
		[]jose.SignatureAlgorithm{jose.RS256, jose.ES256, jose.ES384, jose.ES512}) // all that Kubernetes signs with
	if err != nil {
		return origin{}
	}

	var claims jwt.Claims
	if err := parsed.UnsafeClaimsWithoutVerification(&claims); err != nil {
		return origin{keyID: parsed.Headers[0].KeyID}
	}
	return origin{parsed.Headers[0].KeyID, claims.Issuer, slices.Sorted(slices.Values(claims.Audience))}
}

// followOrigin replaces the token in c if the cluster's new tokens have another origin.
//
// Only a new token shows that. Kubernetes cannot revoke a single token, so the one that is requested for the
// comparison has the shortest life that an API server grants.
func (s *Service) followOrigin(ctx context.Context, api kube.Joined,
	c *identity.KubeCredential) (replaced bool, _ error) {
	ctx, cancel := context.WithTimeout(ctx, 2*requestTimeout)
	defer cancel()

	trial, _, err := api.NewTokenFor(ctx, c.Account, shortestLife)
	if err != nil {
		return false, fmt.Errorf("finding out whether the cluster's tokens have a new key, issuer or audience: %w", err)
	}
	defer clear(trial)
	stored := originOf(api.Token)
	if originOf(trial).equal(stored) {
		return false, nil
	}

	next, from, err := s.newToken(ctx, api, c.Account)
	if err != nil {
		return false, fmt.Errorf("replacing the token, because the cluster has a new key, issuer or audience: %w", err)
	}
	if from.equal(stored) { // this request has reached an API server that still has the old settings
		return false, nil
	}

	next.JWKS = c.JWKS
	*c = next
	return true, nil
}
