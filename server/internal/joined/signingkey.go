package joined

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/go-jose/go-jose/v4"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
)

// followSigningKey replaces the token in c if the cluster has begun to sign with another key. The old token stops
// working as soon as the cluster drops its key, which may be long before a renewal is due.
//
// Only a new token shows which key signs. A key is published before it signs, so a cluster with one key is not asked.
func (s *Service) followSigningKey(ctx context.Context, api kube.Joined,
	c *identity.KubeCredential) (replaced bool, _ error) {
	var published struct{ Keys []json.RawMessage }
	if json.Unmarshal(c.JWKS, &published) != nil || len(published.Keys) < 2 {
		return false, nil
	}

	next, kid, err := s.newToken(ctx, api, c.Account)
	if err != nil {
		return false, fmt.Errorf("finding out which key signs the cluster's tokens: %w", err)
	}
	if kid == keyID(api.Token) {
		return false, nil
	}

	next.JWKS = c.JWKS
	*c = next
	return true, nil
}

// keyID returns the kid of a token, or "". It verifies nothing.
func keyID(token []byte) string {
	jws, err := jose.ParseSignedCompact(string(token),
		[]jose.SignatureAlgorithm{jose.RS256, jose.ES256, jose.ES384, jose.ES512}) // all that Kubernetes signs with
	if err != nil {
		return ""
	}
	return jws.Signatures[0].Header.KeyID
}
