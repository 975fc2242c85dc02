package kube

import (
	"context"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

const (
	// maxLoginAge is how old an ID token may be. A client presents it at once, some providers' tokens last a day, and
	// the nonce holds no time. Entra ID dates a new token five minutes back.
	maxLoginAge = 10 * time.Minute
	// maxLoginBytes is as much as a stranger's message holds. It has room for about a thousand groups.
	maxLoginBytes = 64 << 10
)

// Person is what a verified ID token proves.
type Person struct {
	Provider *identity.Provider // the registration that accepted it
	Subject  string
	Name     string // the subject, if the token has no usable name
	Groups   []string
	Claims   map[string][]string // the values of each claim, by its name in selectors; no address that is unverified
	HasNonce bool

	by              *provider
	alg, accessHash string // of the token
}

// readClaims sets the name and the groups.
func (p *Person) readClaims() {
	if unverified(p.Claims) {
		delete(p.Claims, "email")
	}
	p.Name = p.Subject
	if names := p.Claims[p.Provider.Login.NameClaim]; len(names) == 1 {
		p.Name = names[0]
	}
	p.Groups = slices.DeleteFunc(slices.Clone(p.Claims[p.Provider.Login.GroupsClaim]), hasUnfit)
}

// unverified reports whether the provider says so of the address. At some, anybody can enter any address.
func unverified(claims map[string][]string) bool {
	verified := claims["email_verified"]
	return len(verified) > 0 && !slices.Equal(verified, []string{"true"})
}

// VerifyLogin checks an ID token of the named provider as VerifyProvided checks a workload's token, and then by OpenID
// Connect Core 1.0, section 3.1.3.7. If the token has a nonce, it must be the given one. Whether it may have none is
// for the caller to decide.
func (v *Verifier) VerifyLogin(ctx context.Context, provider string, raw []byte, nonce string) (*Person, error) {
	bad := func(why reason) (*Person, error) { return nil, refuseProvided(why, "%s", why) }
	p := v.providers.Load().byName[provider]
	if p == nil || p.Login == nil {
		return bad(reason(fmt.Sprintf("no identity provider named %s is configured for logins", short(provider))))
	}
	t, claims, err := v.readProvided(raw, maxLoginBytes)
	if err != nil {
		return nil, err
	}
	if t == nil || t.claims.Issuer != p.Issuer {
		return bad("the ID token's issuer (iss) does not match the issuer registered for the identity provider")
	}
	values, err := v.checkProvided(ctx, p, t, claims)
	if err != nil {
		return nil, err
	}
	std := &t.claims.Claims
	if party, ok := claims["azp"]; (ok || len(std.Audience) > 1) && party != p.Audience {
		return bad("the token was issued to another client (azp)")
	}
	got, hasNonce := claims["nonce"]
	if hasNonce && got != nonce {
		return bad("the token's nonce belongs to another login")
	}
	if std.IssuedAt == nil || v.cfg.Now().Sub(std.IssuedAt.Time()) > maxLoginAge {
		return bad("the token was not issued within the last ten minutes, according to its iat claim. Log in again, " +
			"or compare the clocks of this member and the provider. Some providers backdate tokens by five minutes")
	}
	if unverified(values) && len(p.require["email"]) > 0 {
		return bad("a verified email address is required, but the provider has not verified your address")
	}
	person := &Person{
		Provider: &p.Provider, Subject: std.Subject, Claims: values, HasNonce: hasNonce,
		by: p, alg: string(t.alg), accessHash: textOf(claims["at_hash"]),
	}
	person.readClaims()
	return person, nil
}
