package providers

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/pubkeys"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/checks"
)

// maxHeldBytes bounds a provider's key set and CA together, because every member keeps them in memory.
const maxHeldBytes = 128 << 10

// AddProvider registers a provider. It refuses one that answers with anything but usable keys, and warns of one that
// does not answer.
func (s *Service) AddProvider(ctx context.Context, req *adminv1.AddProviderRequest) (*adminv1.Provider, error) {
	p, err := parse(req.GetProvider())
	if err != nil {
		return nil, err
	}
	var old *identity.Provider
	if req.Replace {
		if old, err = write.Find(ctx, s.cfg.Writes, p.Name, s.cfg.Store.Provider); err != nil {
			return nil, err
		}
	}
	found := trial{keyReplaced: req.KeyReplaced}
	kept, warnings, err := write.Commit(ctx, s.cfg.Writes, s.kind(s, &found), old, p)
	if err != nil {
		return nil, fmt.Errorf("adding the provider: %w", err)
	}
	s.cfg.Log.Info("identity provider added", "provider", kept.Name, "issuer", kept.Issuer)
	out := toWire(&kept)
	out.Keys, out.Problem, out.Warnings = uint32(found.keys), found.problem, warnings
	return out, nil
}

// PreviewAddProvider says what AddProvider would do.
func (s *Service) PreviewAddProvider(ctx context.Context,
	req *adminv1.AddProviderRequest) (*adminv1.PreviewResponse, error) {
	return write.Preview(ctx, s.AddProvider, req)
}

// Normalize returns a provider as AddProvider would store it, or its own faults.
func Normalize(p *identity.Provider) (*identity.Provider, error) {
	in := toWire(p)
	in.CaPem, in.Jwks = p.CAPEM, p.JWKS // with their faults
	out, err := parse(in)
	if err == nil {
		keys := pubkeys.OfProvider(out).Public()
		out.CAPEM, out.JWKS = keys.CA, keys.JWKS
	}
	return out, err
}

// Request returns the request that stores a provider.
func Request(p *identity.Provider, replace bool) *adminv1.AddProviderRequest {
	return &adminv1.AddProviderRequest{Provider: toWire(p), Replace: replace}
}

// parse checks a registration by itself. Its files are still as they were given.
func parse(in *adminv1.Provider) (*identity.Provider, error) {
	if in == nil {
		return nil, fmt.Errorf("%w: the request has no provider", identity.ErrInvalid)
	}
	p := &identity.Provider{
		Name: in.Name, Issuer: in.Issuer, Audience: in.Audience, Preset: in.Preset, JWKS: in.Jwks, JWKSURL: in.JwksUrl,
		CAPEM: in.CaPem, Require: in.Require, Claims: in.Claims, Outlive: identity.DefaultOutlive,
		Agents: in.Agents,
	}
	if in.Outlive != nil {
		p.Outlive = in.Outlive.AsDuration()
	}
	if l := in.Login; l != nil {
		p.Login = &identity.Login{
			GroupsClaim: cmp.Or(l.GroupsClaim, "groups"), NameClaim: cmp.Or(l.NameClaim, "email"), Scopes: l.Scopes,
			SessionTTL: cmp.Or(l.SessionTtl.AsDuration(), identity.DefaultSessionTTL), RedirectPort: l.RedirectPort,
			ClientSecret: l.ClientSecret, AllowNoNonce: l.AllowNoNonce,
		}
	}
	if n := len(p.JWKS) + len(p.CAPEM); n > maxHeldBytes {
		return nil, fmt.Errorf("%w: --jwks-file or --ca-file is too large (%d bytes, the limit is %d)",
			identity.ErrInvalid, n, maxHeldBytes)
	}
	if err := complete(p); err != nil {
		return nil, err
	}
	_, _, err := pubkeys.OfProvider(p).Accept()
	return p, errors.Join(identity.CheckProvider(p), checkTenant(p), err)
}

func toWire(p *identity.Provider) *adminv1.Provider {
	keys := pubkeys.OfProvider(p).Public()
	return &adminv1.Provider{
		Name: p.Name, Issuer: p.Issuer, Audience: p.Audience, Preset: p.Preset, Jwks: keys.JWKS, JwksUrl: p.JWKSURL,
		CaPem: keys.CA, Require: p.Require, Claims: p.Claims, Outlive: durationpb.New(p.Outlive), Revision: p.Revision,
		Login: loginToWire(p.Login), Agents: p.Agents, ManagedBy: p.ManagedBy,
	}
}

func loginToWire(l *identity.Login) *adminv1.LoginSettings {
	if l == nil {
		return nil
	}
	return &adminv1.LoginSettings{
		GroupsClaim: l.GroupsClaim, NameClaim: l.NameClaim, Scopes: l.Scopes,
		SessionTtl: durationpb.New(l.SessionTTL), RedirectPort: l.RedirectPort,
		ClientSecret: l.ClientSecret, AllowNoNonce: l.AllowNoNonce,
	}
}

// describe adds what this member knows of the provider's keys.
func (s *Service) describe(p *identity.Provider) *adminv1.Provider {
	s.Load()
	out := toWire(p)
	keys, fault := s.cfg.Verifier.ProviderStatus(p.Name)
	if out.Keys = uint32(keys); fault != nil {
		out.Problem = checks.Reason(fault)
	}
	return out
}

// ListProviders lists all providers by name.
func (s *Service) ListProviders(context.Context,
	*adminv1.ListProvidersRequest) (*adminv1.ListProvidersResponse, error) {
	out := &adminv1.ListProvidersResponse{}
	for _, p := range s.cfg.Store.Providers() {
		p.JWKS, p.CAPEM = nil, nil
		out.Providers = append(out.Providers, s.describe(&p))
	}
	return out, nil
}

// GetProvider returns one provider.
func (s *Service) GetProvider(_ context.Context, req *adminv1.ProviderRequest) (*adminv1.Provider, error) {
	p, ok := s.cfg.Store.Provider(req.Name)
	if !ok {
		return nil, fmt.Errorf("%w: provider %.100q. To list the identity providers, run: `countersign idp list`",
			identity.ErrNotFound, req.Name)
	}
	return s.describe(p), nil
}

// DeleteProvider removes a provider. Its entries stay, and match nothing.
func (s *Service) DeleteProvider(ctx context.Context,
	req *adminv1.ProviderRequest) (*adminv1.DeleteProviderResponse, error) {
	old, err := write.Find(ctx, s.cfg.Writes, req.Name, s.cfg.Store.Provider)
	var warnings []string
	if old != nil {
		_, warnings, err = write.Commit(ctx, s.cfg.Writes, s.kind(s, &trial{}), old, nil)
	} else if err == nil {
		err = fmt.Errorf("%w: provider %.100q. To list the identity providers, run: `countersign idp list`",
			identity.ErrNotFound, req.Name)
	}
	if err != nil {
		return nil, fmt.Errorf("deleting the provider: %w", err)
	}
	s.cfg.Log.Info("identity provider deleted", "provider", req.Name)
	return &adminv1.DeleteProviderResponse{Warnings: warnings}, nil
}

// PreviewDeleteProvider says what DeleteProvider would do.
func (s *Service) PreviewDeleteProvider(ctx context.Context,
	req *adminv1.ProviderRequest) (*adminv1.PreviewResponse, error) {
	return write.Preview(ctx, s.DeleteProvider, req)
}

func (s *Service) countBindings(provider string) (n int) {
	for _, b := range s.cfg.Store.RoleBindings() {
		if b.Provider == provider {
			n++
		}
	}
	return n
}

func (s *Service) entriesOf(provider string) (out []*identity.Entry) {
	for after, more := "", true; more; more = after != "" {
		var page []*identity.Entry
		page, after = s.cfg.State.Entries(after, 1000)
		for _, e := range page {
			if name, _ := identity.ProviderOf(e.Selectors); name == provider {
				out = append(out, e)
			}
		}
	}
	return out
}

// EntryWarnings says why an entry for a provider's tokens cannot match any.
func (s *Service) EntryWarnings(e *identity.Entry) (warnings []string) {
	name, _ := identity.ProviderOf(e.Selectors)
	if name == "" {
		return nil
	}
	p, ok := s.cfg.Store.Provider(name)
	if !ok {
		return []string{fmt.Sprintf("this entry matches nothing until provider %s is added with \"countersign idp "+
			"add NAME\"", name)}
	}
	if p.Login != nil {
		return []string{fmt.Sprintf("this entry matches nothing, because provider %s is for people's logins. Give "+
			"people roles with \"countersign role bind NAME\"", name)}
	}
	t, _ := identity.ParseTemplate(e.SPIFFEID)
	used := t.Names()
	for _, x := range e.Selectors {
		used = append(used, string(x))
	}
	for _, x := range used {
		rest, isClaim := strings.CutPrefix(x, identity.SelectorClaim+":")
		claim, _, _ := strings.Cut(rest, ":")
		if isClaim && len(p.Claims) > 0 && claim != "sub" && !slices.Contains(p.Claims, claim) &&
			len(required(p, claim)) == 0 {
			warnings = append(warnings, fmt.Sprintf("this entry issues no SVIDs, because provider %s is not "+
				"configured to pass on the claim %s. To see its claims, run: `countersign idp show %s`",
				name, claim, name))
		}
	}
	return warnings
}

// Examine reports the private keys that were stored.
func (s *Service) Examine(_ context.Context, x *checks.Report) {
	s.examineExposed(x)
}
