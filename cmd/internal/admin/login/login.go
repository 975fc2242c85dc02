// Package login logs a person in to a cluster. The steps are:
//
//	1  verify a member, by a pin, by Web PKI or by the roots of the last login    member.go
//	2  ask it which OpenID Connect provider to use
//	3  make a key, and get an ID token that is bound to it                        provider.go, browser.go
//	4  have the member certify the key
//
// The member verifies the ID token. This package only passes it on, with the access token if the member asks for that,
// and keeps none of the provider's tokens.
package login

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/cmd/internal/admin/contexts"
	"countersign.io/countersign/identity"
)

// personTime is how long the person has to log in at the provider.
const personTime = 10 * time.Minute

// maxTokenBytes is the room for tokens in the 64 KiB that a member takes from a stranger.
const maxTokenBytes = 63 << 10

// Config describes one login. Its errors name the flags of countersign login.
type Config struct {
	// Context has the members and, after an earlier login, what that left. Provider may be empty.
	Context contexts.Context
	// Pin verifies the member. If it is empty, Context.BundleURL does, or else Context.Roots.
	Pin string
	// Downstream accepts, at the first login, a member of a cluster that is below another Countersign cluster.
	Downstream bool
	Device     bool          // use the device flow (RFC 8628) instead of a browser on this machine
	Timeout    time.Duration // of each request; zero: none
	// Visit asks the person to open a link. code is what the device flow's page asks for or shows, and else empty.
	Visit func(link, code string)
	// Warn reports a fault that does not end the login. It may be called concurrently.
	Warn func(string)
}

// Run logs in. It returns the context with its new session, which the caller saves, and the member's answer.
func Run(ctx context.Context, cfg Config) (*contexts.Context, *adminv1.LogInResponse, error) {
	members, err := newMembers(ctx, &cfg)
	if err != nil {
		return nil, nil, err
	}
	var provider *adminv1.LoginProvider
	if err := members.call(ctx, func(ctx context.Context, c adminv1.LoginClient) (err error) {
		provider, err = c.DescribeLogin(ctx, &adminv1.DescribeLoginRequest{Provider: cfg.Context.Provider})
		return err
	}); err != nil {
		return nil, nil, err
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, fmt.Errorf("generating a private key for the session: %w", err)
	}
	req := &adminv1.LogInRequest{Provider: provider.Name}
	if req.PublicKey, err = x509.MarshalPKIXPublicKey(key.Public()); err != nil {
		return nil, nil, fmt.Errorf("encoding the public key: %w", err)
	}
	var access string
	if req.IdToken, access, err = tokens(ctx, &cfg, provider, api.LoginNonce(req.PublicKey)); err != nil {
		return nil, nil, err
	}
	req.HasAccessToken = access != ""
	res, err := logIn(ctx, members, req)
	if res.GetNeedsAccessToken() {
		req.AccessToken = access
		res, err = logIn(ctx, members, req)
	}
	if err != nil {
		return nil, nil, err
	}
	c, bundle := cfg.Context, res.GetSvid().GetBundle()
	var revoked distrust.List
	revoked.Add(slices.Concat(c.Revoked, bundle.GetCompromisedKeys())...)
	c.Provider, c.Person, c.Chain = provider.Name, res.Name, res.GetSvid().GetChain()
	c.Roots, c.Revoked = bundle.GetX509Authorities(), revoked.Hashes()
	if c.Key, err = x509.MarshalPKCS8PrivateKey(key); err != nil {
		return nil, nil, fmt.Errorf("encoding the private key: %w", err)
	}
	if _, err := x509svid.ParseRaw(slices.Concat(c.Chain...), c.Key); err != nil || len(c.Roots) == 0 {
		return nil, nil, fmt.Errorf("%w: the member's login response is unusable. It lacks the root certificates or "+
			"a valid SVID (%v)",
			identity.ErrUnavailable, err)
	}
	return &c, res, nil
}

func logIn(ctx context.Context, m *members, req *adminv1.LogInRequest) (res *adminv1.LogInResponse, err error) {
	if n := len(req.IdToken) + len(req.AccessToken); n > maxTokenBytes {
		return nil, fmt.Errorf("%w: the tokens from provider %s are too large (%d bytes, the limit is %d), probably "+
			"because you are in many groups. Ask the provider's admin to send only the groups that have a "+
			"Countersign role, or to send groups from the UserInfo endpoint",
			identity.ErrPrecondition, identity.Printable(req.Provider), n,
			maxTokenBytes)
	}
	err = m.call(ctx, func(ctx context.Context, c adminv1.LoginClient) (err error) {
		res, err = c.LogIn(ctx, req)
		return err
	})
	return res, err
}
