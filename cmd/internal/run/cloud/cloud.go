// Package cloud turns a JWT-SVID into what the clouds' SDKs and tools read. Google and Azure take the token itself.
// For AWS, aws.go exchanges it for temporary credentials.
package cloud

import (
	"fmt"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"countersign.io/countersign/identity"
)

// The audiences that the clouds recommend. Google's is the name of a workload identity pool provider.
const (
	AWSAudience   = "sts.amazonaws.com"
	AzureAudience = "api://AzureADTokenExchange"
)

// Token is a JWT-SVID that names its issuer.
type Token struct {
	Raw       string
	subject   string
	algorithm string
	expires   time.Time
}

// Parse reads a token that the caller has from its agent or a member. It verifies nothing, because the cloud does. It
// refuses a token that every cloud would refuse with a less helpful message.
func Parse(raw string) (Token, error) {
	var claims jwt.Claims
	parsed, err := jwt.ParseSigned(raw, identity.JWTAlgorithms[jose.SignatureAlgorithm]())
	if err != nil || parsed.UnsafeClaimsWithoutVerification(&claims) != nil {
		return Token{}, fmt.Errorf("%w: cannot parse the JWT-SVID. Expected a signed JWT", identity.ErrInvalid)
	}
	if !strings.HasPrefix(claims.Issuer, "https://") {
		return Token{}, fmt.Errorf("%w: the JWT-SVID has no https issuer, so cloud providers cannot verify it. Set "+
			"oidc.issuer on every member (docs/previews/cloud-logins.md)", identity.ErrPrecondition)
	}
	return Token{raw, claims.Subject, parsed.Headers[0].Algorithm, claims.Expiry.Time()}, nil
}

// CheckAzure refuses a token that Microsoft Entra ID does not support.
func (t Token) CheckAzure() error {
	if t.algorithm == string(jose.RS256) {
		return nil
	}
	return fmt.Errorf("%w: Azure supports only RS256, and the trust domain signs with %s. Set ca.jwt_algorithm to "+
		"RS256 on every member, restart them, and rotate the JWT key (docs/previews/cloud-logins.md)",
		identity.ErrPrecondition, t.algorithm)
}

// GoogleAnswer is the output of an executable-sourced credential (Google's AIP-4117).
type GoogleAnswer struct {
	Version   int    `json:"version"`
	Success   bool   `json:"success"`
	TokenType string `json:"token_type,omitempty"`
	IDToken   string `json:"id_token,omitempty"`
	ExpiresAt int64  `json:"expiration_time,omitempty"`
	Code      string `json:"code,omitempty"`
	Message   string `json:"message,omitempty"`
}

// ForGoogle returns the answer with the token or, if err is not nil, with the error.
func ForGoogle(t Token, err error) GoogleAnswer {
	if err != nil {
		return GoogleAnswer{Version: 1, Code: "401", Message: err.Error()}
	}
	return GoogleAnswer{
		Version: 1, Success: true, TokenType: "urn:ietf:params:oauth:token-type:jwt", IDToken: t.Raw,
		ExpiresAt: t.expires.Unix(),
	}
}
