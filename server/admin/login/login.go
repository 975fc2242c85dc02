package login

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/pubkeys"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/calls/rpc"
)

// HasLogins reports whether people can log in with any provider.
func (s *Service) HasLogins() bool {
	return slices.ContainsFunc(s.cfg.Providers.Providers(), func(p identity.Provider) bool { return p.Login != nil })
}

// DescribeLogin tells a stranger where to get an ID token.
func (s *Service) DescribeLogin(_ context.Context, req *adminv1.DescribeLoginRequest) (*adminv1.LoginProvider, error) {
	var names []string
	var found []identity.Provider
	for _, p := range s.cfg.Providers.Providers() {
		if p.Login == nil {
			continue
		}
		if names = append(names, p.Name); req.Provider == "" || req.Provider == p.Name {
			found = append(found, p)
		}
	}
	switch {
	case len(names) == 0:
		return nil, fmt.Errorf("%w: this cluster has no identity provider for logins. An admin can add one with "+
			"\"countersign idp add NAME --client-id ID\"", identity.ErrPrecondition)
	case len(found) != 1:
		return nil, fmt.Errorf("%w: choose an identity provider with --idp (available: %.500s)",
			identity.ErrInvalid, strings.Join(names, ", "))
	}
	p := found[0]
	return &adminv1.LoginProvider{
		Name: p.Name, Issuer: p.Issuer, ClientId: p.Audience, Scopes: p.Login.Scopes,
		RedirectPort: p.Login.RedirectPort, CaPem: pubkeys.Keys{CA: p.CAPEM}.Public().CA,
		ClientSecret: p.Login.ClientSecret, NeedsNonce: s.cfg.Verifier.NeedsNonce(&p),
	}, nil
}

// addUserInfo lets a person through an outage of the UserInfo endpoint if the ID token alone gives a role. A client
// that sends no access token gets that role too.
func (s *Service) addUserInfo(ctx context.Context, person *kube.Person, accessToken string) error {
	err := s.cfg.Verifier.AddUserInfo(ctx, person, accessToken)
	if !errors.Is(err, identity.ErrUnavailable) {
		return err
	}
	if _, noRole := s.bindingsOf(person); noRole != nil {
		return err
	}
	s.cfg.Log.Warn("a provider's UserInfo endpoint is unavailable: the role comes from the ID token alone",
		"provider", person.Provider.Name, "error", err)
	return nil
}

// checkNamesNotBlocked applies the block of an address or a subject, and that of a name for which no login was found.
// Signing checks the blocks of the session's name, and those of known people.
func (s *Service) checkNamesNotBlocked(person *kube.Person, session spiffeid.ID) error {
	names := []string{person.Subject}
	for _, n := range logsearch.NameClaims {
		names = append(names, person.Claims[n.Claim]...)
	}
	for _, name := range names {
		key, err := revocation.PersonID(s.cfg.TrustDomain, name)
		if err != nil {
			return err
		}
		r := s.cfg.Revocations().Blocks(key, s.cfg.Now())
		if r == nil || name == "" {
			continue
		}
		always := name == person.Subject || slices.Contains(person.Claims["email"], name)
		if always || (len(r.People) == 0 && logsearch.FitsID(name)) {
			return r.BlockError(session)
		}
	}
	return nil
}

// LogIn signs an SVID for a person who has a role.
func (s *Service) LogIn(ctx context.Context, req *adminv1.LogInRequest) (*adminv1.LogInResponse, error) {
	key, err := ca.ParsePublicKey(req.PublicKey)
	if err != nil {
		return nil, err
	}
	person, err := s.cfg.Verifier.VerifyLogin(ctx, req.Provider, []byte(req.IdToken), api.LoginNonce(req.PublicKey))
	if err != nil {
		return nil, err
	}
	if req.HasAccessToken && s.needsUserInfo(person) {
		if req.AccessToken == "" { // it may open more than UserInfo, so the client sends it only now
			return &adminv1.LogInResponse{NeedsAccessToken: true}, nil
		}
		if err := s.addUserInfo(ctx, person, req.AccessToken); err != nil {
			return nil, err
		}
	}
	p := person.Provider
	id, err := identity.PersonID(s.cfg.TrustDomain, p.Name, person.Name, person.Subject)
	if err != nil {
		return nil, fmt.Errorf("building the person's SPIFFE ID: %w", err)
	}
	details := audit.Details{
		{Key: "provider", Value: p.Name}, {Key: "sub", Value: rpc.ShortText(person.Subject)},
		{Key: "name", Value: rpc.ShortText(person.Name)},
	}
	for _, n := range logsearch.NameClaims {
		if values := person.Claims[n.Claim]; len(values) == 1 && values[0] != person.Name {
			details = append(details, audit.Detail{Key: n.Detail, Value: rpc.ShortText(values[0])})
		}
	}
	rpc.About(ctx, id.String(), details...) // for the record of a refusal
	bindings, err := s.bindingsOf(person)
	if err != nil {
		return nil, err
	}
	if err := s.checkNamesNotBlocked(person, id); err != nil {
		return nil, err
	}
	first := bindings[0]
	iss := identity.Issuance{ID: id, PublicKey: key, TTL: p.Login.SessionTTL, Basis: origin.OfPerson(p, first)}
	var names, roles []string
	for _, b := range bindings {
		names, roles = append(names, b.Name), append(roles, string(b.Power()))
		if len(bindings) > 1 || first.Scope != "" {
			iss.Digests = append(iss.Digests, origin.Join(origin.BindingDigest(p, b))...)
		}
	}
	role := strings.Join(roles, ",")
	svid, err := s.cfg.Issue(ctx, iss, slices.Concat(details, audit.Details{
		{Key: "binding", Value: strings.Join(names, ",")}, selection(first), {Key: "role", Value: role},
	}))
	if err != nil {
		return nil, err
	}
	return &adminv1.LogInResponse{
		Svid: svid, SpiffeId: id.String(), Name: person.Name, Binding: toWire(first), Role: role,
	}, nil
}
