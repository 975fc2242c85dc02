package login

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// maxAnswer bounds the body of every HTTP response.
const maxAnswer = 1 << 20

// newHTTPClient returns a client that follows no redirect. nil roots are the system's.
func newHTTPClient(roots *x509.CertPool, timeout time.Duration) *http.Client {
	return &http.Client{
		Timeout: timeout,
		Transport: httpsOnly{&http.Transport{
			Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true,
			TLSClientConfig: &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: roots},
		}},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
}

// httpsOnly refuses plaintext endpoints, and bounds each answer.
type httpsOnly struct{ next http.RoundTripper }

func (t httpsOnly) RoundTrip(req *http.Request) (*http.Response, error) {
	if req.URL.Scheme != "https" {
		return nil, errors.New("the endpoint does not use https")
	}
	res, err := t.next.RoundTrip(req)
	if err == nil {
		res.Body = http.MaxBytesReader(nil, res.Body, maxAnswer)
	}
	return res, err
}

// tokens has the person log in at the provider.
func tokens(ctx context.Context, cfg *Config, p *adminv1.LoginProvider, nonce string) (id, access string, _ error) {
	var roots *x509.CertPool
	if len(p.CaPem) > 0 {
		roots = x509.NewCertPool()
		roots.AppendCertsFromPEM(p.CaPem) // the member has checked them, and an empty pool trusts nobody
	}
	ctx, cancel := context.WithTimeoutCause(oidc.ClientContext(ctx, newHTTPClient(roots, cfg.Timeout)), personTime,
		fmt.Errorf("%w: the login was not completed within %v", identity.ErrUnauthenticated, personTime))
	defer cancel()
	client, err := discover(ctx, p)
	var token *oauth2.Token
	switch {
	case err != nil:
	case cfg.Device:
		token, err = byDevice(ctx, cfg, client, p, nonce)
	default:
		token, err = byBrowser(ctx, cfg, client, p, nonce)
	}
	if ctx.Err() != nil {
		return "", "", context.Cause(ctx)
	}
	if err != nil {
		return "", "", explain(p, err)
	}
	raw, _ := token.Extra("id_token").(string)
	if raw == "" {
		return "", "", explain(p, fmt.Errorf("%w: the identity provider returned no ID token. Allow the scope openid "+
			"for the OAuth client",
			identity.ErrPrecondition))
	}
	return raw, token.AccessToken, nil
}

// discover returns the configuration of a public client. If that has a secret, everybody knows it.
func discover(ctx context.Context, p *adminv1.LoginProvider) (*oauth2.Config, error) {
	found, err := oidc.NewProvider(ctx, p.Issuer)
	if err != nil {
		return nil, err
	}
	scopes := p.Scopes
	if len(scopes) == 0 {
		// Some providers send groups only for this scope, and others refuse a scope that they do not know.
		var offers struct {
			Scopes []string `json:"scopes_supported"`
		}
		scopes = []string{"email", "profile"}
		if found.Claims(&offers) == nil && slices.Contains(offers.Scopes, "groups") {
			scopes = append(scopes, "groups")
		}
	}
	client := &oauth2.Config{
		ClientID: p.ClientId, ClientSecret: p.ClientSecret, Endpoint: found.Endpoint(), Scopes: scopes,
	}
	if !slices.Contains(scopes, oidc.ScopeOpenID) {
		client.Scopes = append([]string{oidc.ScopeOpenID}, scopes...)
	}
	client.Endpoint.AuthStyle = oauth2.AuthStyleInParams
	return client, nil
}

// byDevice runs the device authorization grant (RFC 8628). That defines no nonce, but some providers take one.
func byDevice(ctx context.Context, cfg *Config, client *oauth2.Config, p *adminv1.LoginProvider,
	nonce string) (*oauth2.Token, error) {
	if client.Endpoint.DeviceAuthURL == "" {
		return nil, fmt.Errorf("%w: the identity provider does not offer the device flow. Try again without --device",
			identity.ErrPrecondition)
	}
	verifier := oauth2.GenerateVerifier() // Keycloak demands PKCE here too, if the client is set to use it
	options := []oauth2.AuthCodeOption{oauth2.S256ChallengeOption(verifier)}
	if p.NeedsNonce {
		options = append(options, oidc.Nonce(nonce))
	}
	if p.ClientSecret != "" { // RFC 8628 section 3.1; the library sends it only to the token endpoint
		options = append(options, oauth2.SetAuthURLParam("client_secret", p.ClientSecret))
	}
	grant, err := client.DeviceAuth(ctx, options...)
	if err != nil {
		return nil, err
	}
	if !identity.IsHTTPS(grant.VerificationURI) || grant.UserCode == "" {
		return nil, fmt.Errorf("%w: cannot log in, because the identity provider's device flow response lacks an "+
			"https link or a user code",
			identity.ErrPrecondition)
	}
	cfg.Visit(grant.VerificationURI, grant.UserCode)
	token, err := client.DeviceAccessToken(ctx, grant, oauth2.VerifierOption(verifier))
	if err != nil && !grant.Expiry.IsZero() && !time.Now().Before(grant.Expiry) {
		return nil, fmt.Errorf("%w: the device code has expired. Log in again", identity.ErrUnauthenticated)
	}
	return token, err
}

// explain gives an error of the provider its sentinel. It never quotes the body of a token response.
func explain(p *adminv1.LoginProvider, err error) error {
	where := identity.Printable(fmt.Sprintf("provider %s (%s)", p.Name, p.Issuer))
	if errors.Is(err, identity.ErrPrecondition) || errors.Is(err, identity.ErrUnauthenticated) {
		return fmt.Errorf("logging in at %s: %w", where, err)
	}
	if e, ok := errors.AsType[*oauth2.RetrieveError](err); ok && e.ErrorCode != "" &&
		e.ErrorCode != "server_error" && e.ErrorCode != "temporarily_unavailable" {
		advice := ""
		if e.ErrorCode == "invalid_client" || strings.Contains(e.ErrorDescription, "client_secret") {
			advice = ". Ask an admin to make the OAuth client public or, for Google, to pass --client-secret to " +
				"\"countersign idp add NAME\""
		}
		return fmt.Errorf("%w: %s refused the login: %s%s", identity.ErrUnauthenticated, where,
			brief(errors.New(e.ErrorCode+" "+e.ErrorDescription)), advice)
	} else if ok && e.Response != nil {
		err = errors.New(e.Response.Status + " " + e.ErrorCode + " " + e.ErrorDescription)
	}
	return fmt.Errorf("%w: the request to %s failed (%s). While the identity provider is down, "+
		"the admin socket on a member still works for admin commands",
		identity.ErrUnavailable, where, brief(err))
}
