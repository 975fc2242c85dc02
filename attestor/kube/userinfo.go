package kube

import (
	"bytes"
	"context"
	"crypto"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"

	"github.com/go-jose/go-jose/v4/json"

	"countersign.io/countersign/identity"
)

// AddUserInfo takes from the provider's UserInfo endpoint what a person's ID token lacks: groups, a name and a verified
// address (OpenID Connect Core 1.0, section 5.3). The access token goes only to the endpoint that the provider's own
// discovery document names, and appears in no error.
func (v *Verifier) AddUserInfo(ctx context.Context, person *Person, accessToken string) error {
	p := person.by
	bad := func(why reason) error { return refuseProvided(why, "provider %q: %s", p.Name, why) }
	if p.keys.http == nil { // its keys are held offline, and it is promised that nothing is fetched
		return nil
	}
	if person.accessHash != "" && person.accessHash != hashOfAccessToken(person.alg, accessToken) {
		return bad("the access token does not belong to the ID token (at_hash mismatch)")
	}
	ctx, cancel := context.WithTimeout(ctx, v.cfg.RequestTimeout)
	defer cancel()
	doc, err := p.keys.discovery(ctx, p.Issuer)
	if err != nil {
		return &reasonError{fmt.Errorf("%w: provider %q: %v", identity.ErrUnavailable, p.Name, err),
			"this member cannot read the provider's discovery document, to find its UserInfo endpoint", false}
	}
	if doc.UserInfo == "" {
		return nil
	}
	if !identity.IsHTTPS(doc.UserInfo) {
		return bad("the provider's userinfo_endpoint is not an https URL")
	}
	claims, err := askUserInfo(ctx, p.keys.http, doc.UserInfo, accessToken)
	if err != nil {
		return err
	}
	if textOf(claims["sub"]) != person.Subject { // section 5.3.2
		return bad("the provider's UserInfo endpoint returned a different subject (sub) than the ID token has")
	}
	more := map[string][]string{}
	claimRules{}.collect(more, "", claims)
	takes := func(claim string) bool { return len(person.Claims[claim]) == 0 }
	if takes("email_verified") && len(more["email_verified"]) > 0 { // it is about the address that it came with
		person.Claims["email"], person.Claims["email_verified"] = more["email"], more["email_verified"]
	}
	for _, claim := range []string{p.Login.GroupsClaim, p.Login.NameClaim} {
		if takes(claim) {
			person.Claims[claim] = more[claim]
		}
	}
	person.readClaims()
	return nil
}

// hashOfAccessToken returns the at_hash that a token with that algorithm has (section 3.1.3.6).
func hashOfAccessToken(alg, token string) string {
	kind := crypto.SHA256
	if strings.HasSuffix(alg, "384") {
		kind = crypto.SHA384
	} else if strings.HasSuffix(alg, "512") {
		kind = crypto.SHA512
	}
	h := kind.New()
	h.Write([]byte(token))
	return base64.RawURLEncoding.EncodeToString(h.Sum(nil)[:kind.Size()/2])
}

// askUserInfo returns errors whose reason the person may see.
func askUserInfo(ctx context.Context, client *http.Client, endpoint, token string) (claims map[string]any, _ error) {
	fail := func(kind error, what string, detail error) (map[string]any, error) {
		hide := strings.NewReplacer(token, "[access token]")
		why := fmt.Sprintf("%.400s", identity.Printable(hide.Replace("the provider's UserInfo endpoint "+what)))
		err := fmt.Errorf("%w: %s", kind, why)
		if detail != nil {
			err = fmt.Errorf("%w: %s", err, hide.Replace(detail.Error()))
		}
		return nil, &reasonError{err, reason(why), false}
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, endpoint, nil)
	if err != nil {
		return fail(identity.ErrUnauthenticated, "is not a valid URL", err)
	}
	req.Header.Set("Authorization", "Bearer "+token)
	req.Header.Set("Accept", "application/json")
	req.Header.Set("User-Agent", userAgent)
	resp, err := client.Do(req)
	if err != nil {
		return fail(identity.ErrUnavailable, "cannot be reached from this member", err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxJWKSBytes+1))
	if err = errors.Join(err, ctx.Err()); err != nil {
		return fail(identity.ErrUnavailable, "sent an incomplete response", err)
	}
	decoder := json.NewDecoder(bytes.NewReader(body))
	decoder.SetNumberType(json.UnmarshalJSONNumber)
	err = decoder.Decode(&claims)
	// RFC 6750 section 3 puts the reason into a header, and many providers put it into the body. Okta calls it
	// errorSummary, and Microsoft Graph, which is Entra ID's endpoint, puts it into an object.
	graph, _ := claims["error"].(map[string]any)
	said := slices.DeleteFunc([]string{
		fmt.Sprint("answers ", resp.StatusCode), textOf(claims["error"]), textOf(claims["error_description"]),
		textOf(claims["errorSummary"]), textOf(graph["code"]), textOf(graph["message"]),
		resp.Header.Get("WWW-Authenticate"),
	}, func(s string) bool { return s == "" })
	switch code := resp.StatusCode; {
	case code == http.StatusTooManyRequests || code >= http.StatusInternalServerError:
		return fail(identity.ErrUnavailable, strings.Join(said, " ")+". Try again later", nil)
	case code != http.StatusOK:
		return fail(identity.ErrUnauthenticated, strings.Join(said, " ")+". Ask an admin to compare the OAuth "+
			"client's scopes with the provider's --scope", nil)
	case len(body) > maxJWKSBytes:
		return fail(identity.ErrUnauthenticated, fmt.Sprintf("returned more than %d bytes. Configure the provider to "+
			"send only the groups that have a role", maxJWKSBytes), nil)
	case err != nil:
		return fail(identity.ErrUnauthenticated, "did not return JSON. Turn off signed UserInfo responses for the "+
			"OAuth client", nil)
	}
	return claims, nil
}
