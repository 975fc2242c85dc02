package workloadapi

import (
	"crypto"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// clockSkew is how far the issuing member's clock may be ahead for a token's nbf. There is no such allowance for exp.
const clockSkew = 10 * time.Second

// parseID accepts a SPIFFE ID (SPIFFE-ID sections 2 to 2.3).
func parseID(s string) (spiffeid.ID, error) {
	if len(s) > 2048 {
		return spiffeid.ID{}, fmt.Errorf("%w: the SPIFFE ID is too long (%d bytes, the limit is 2048)",
			identity.ErrInvalid, len(s))
	}
	id, err := spiffeid.FromString(s)
	if err != nil {
		return spiffeid.ID{}, fmt.Errorf("%w: SPIFFE ID %q: %v", identity.ErrInvalid, s, err)
	}
	if n := len(id.TrustDomain().Name()); n > 255 {
		return spiffeid.ID{}, fmt.Errorf("%w: the trust domain name is too long (%d bytes, the limit is 255)",
			identity.ErrInvalid, n)
	}
	return id, nil
}

// validateJWT checks a JWT-SVID for the audience (JWT-SVID standard) and returns its subject and all its claims. keys
// returns a trust domain's keys by kid, or nil if it is not trusted. Errors wrap ErrInvalid and never quote the token.
func validateJWT(token, audience string, now time.Time,
	keys func(spiffeid.TrustDomain) map[string]crypto.PublicKey) (spiffeid.ID, map[string]any, error) {
	id, claims, err := validate(token, audience, now, keys)
	if err != nil {
		return spiffeid.ID{}, nil, fmt.Errorf("%w: JWT-SVID not valid: %v", identity.ErrInvalid, err)
	}
	return id, claims, nil
}

func validate(token, audience string, now time.Time,
	keys func(spiffeid.TrustDomain) map[string]crypto.PublicKey) (spiffeid.ID, map[string]any, error) {
	var none spiffeid.ID
	if len(token) > identity.MaxTokenBytes {
		return none, nil, fmt.Errorf("the token is too long (%d bytes, the limit is %d)",
			len(token), identity.MaxTokenBytes)
	}
	if !identity.IsCompact(token) {
		return none, nil, fmt.Errorf(
			"the token has characters that are not base64url, such as line breaks. It must be in compact serialization")
	}
	if err := checkHeader(token); err != nil {
		return none, nil, err
	}
	// Sections 2.1 and 5.1: compact serialization, and no algorithm but these.
	tok, err := jwt.ParseSigned(token, identity.JWTAlgorithms[jose.SignatureAlgorithm]())
	if err != nil {
		return none, nil, fmt.Errorf("parsing the token: %v", err)
	}
	var unverified struct {
		Subject string `json:"sub"`
	}
	if err := tok.UnsafeClaimsWithoutVerification(&unverified); err != nil {
		return none, nil, fmt.Errorf("reading the token's claims: %v", err)
	}
	id, err := parseID(unverified.Subject) // it only chooses the keys until the signature is verified
	if err != nil {
		return none, nil, fmt.Errorf("invalid sub claim: %v", err)
	}
	of := keys(id.TrustDomain())
	if of == nil {
		return none, nil, fmt.Errorf("there is no bundle for the token's trust domain %q", id.TrustDomain().Name())
	}
	kid := tok.Headers[0].KeyID
	if kid == "" { // the standard allows that, but go-spiffe does not, and our verdicts must agree
		return none, nil, fmt.Errorf("the token has no kid header, which Countersign needs to find the signing key. " +
			"Configure the token's issuer to set kid")
	}
	key, ok := of[kid]
	if !ok {
		return none, nil, fmt.Errorf(
			"the token's kid matches no key of trust domain %q. The signing key may have been revoked",
			id.TrustDomain().Name())
	}
	var claims jwt.Claims
	all := map[string]any{}
	if err := tok.Claims(key, &claims, &all); err != nil {
		return none, nil, fmt.Errorf("verifying the token: %v", err)
	}
	switch {
	case !slices.Contains(claims.Audience, audience): // section 3.2
		return none, nil, fmt.Errorf("the token's audience does not include %q", audience)
	case claims.Expiry == nil: // section 3.3
		return none, nil, fmt.Errorf("the token has no exp claim")
	case !now.Before(claims.Expiry.Time()):
		return none, nil, fmt.Errorf("the token expired at %s", claims.Expiry.Time().UTC().Format(time.RFC3339))
	case claims.NotBefore != nil && now.Add(clockSkew).Before(claims.NotBefore.Time()):
		return none, nil, fmt.Errorf("the token is not valid before %s",
			claims.NotBefore.Time().UTC().Format(time.RFC3339))
	}
	return id, all, nil
}

// checkHeader refuses every header but alg, kid and typ (section 2), and other types than section 2.3 names.
func checkHeader(token string) error {
	first, _, _ := strings.Cut(token, ".")
	raw, err := base64.RawURLEncoding.DecodeString(first)
	if err != nil {
		return fmt.Errorf("the token's header is not base64url. The token must be in compact serialization")
	}
	var header map[string]json.RawMessage
	if err := json.Unmarshal(raw, &header); err != nil {
		return fmt.Errorf("the token's header is not a JSON object")
	}
	for name := range header {
		if name != "alg" && name != "kid" && name != "typ" {
			return fmt.Errorf("the token's header has %q, but only alg, kid and typ are allowed", name)
		}
	}
	if typ, ok := header["typ"]; ok && string(typ) != `"JWT"` && string(typ) != `"JOSE"` {
		return fmt.Errorf("the token's typ is neither JWT nor JOSE")
	}
	return nil
}
