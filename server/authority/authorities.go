package authority

import (
	"context"
	"fmt"
	"slices"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/crosscert"
)

// ListAuthorities lists the keys that the trust domain vouches for, by kind, the oldest first.
func (s *Service) ListAuthorities(context.Context, *adminv1.Empty) (*adminv1.ListAuthoritiesResponse, error) {
	resp := &adminv1.ListAuthoritiesResponse{}
	for _, a := range s.cfg.State.Authorities() {
		out := &adminv1.ListAuthoritiesResponse_Authority{
			Id: a.ID, Kind: string(a.Kind), State: string(a.State), NotBefore: api.TimeToWire(a.NotBefore),
			NotAfter: api.TimeToWire(a.NotAfter),
			Key:      "sealed",
			Upstream: a.Upstream, Algorithm: string(a.Algorithm()),
		}
		switch {
		case a.KeyURI != "":
			out.Key = a.KeyURI
		case len(a.SealedKey) == 0: // it is revoked
			out.Key = "gone"
		case s.cfg.Keys.SealTerm != nil:
			out.SealTerm, _ = s.cfg.Keys.SealTerm(a.SealedKey)
		}
		resp.Authorities = append(resp.Authorities, out)
	}
	return resp, nil
}

// EnsureAuthorities creates the first authority of each kind. A crash or loss of leadership before the proposal leaves
// nothing, because the key was only in memory. If two leaders propose one, the state keeps the first.
func (s *Service) EnsureAuthorities(ctx context.Context) error {
	for _, kind := range []identity.AuthorityKind{identity.AuthorityX509, identity.AuthorityJWT} {
		if s.hasActive(kind) || kind == identity.AuthorityX509 && s.cfg.Upstream != nil {
			continue // RunUpstream creates an authority under an upstream
		}
		a, err := s.cfg.Keys.makeAuthority(ctx, kind, s.cfg.Keys.configured(kind), false)
		if err != nil {
			return fmt.Errorf("creating the %s authority: %w", kind, err)
		}
		// The outcome is recorded by every member, as a change of the bundle.
		if err := s.cfg.RPC.Record(ctx, audit.Event{
			Action: audit.AuthorityCreate, Outcome: audit.Attempted, Subjects: []string{string(kind) + " " + a.ID},
			NotAfter: a.NotAfter,
		}); err != nil {
			return fmt.Errorf("writing the audit record for the new %s authority: %w", kind, err)
		}
		kept, err := s.cfg.State.CreateAuthority(ctx, a)
		if err != nil {
			return fmt.Errorf("storing the %s authority: %w", kind, err)
		}
		if kept.ID == a.ID {
			s.cfg.Log.Info("created an authority", "kind", kind, "authority", a.ID, "not_after", a.NotAfter)
		}
	}
	return nil
}

func (s *Service) hasActive(kind identity.AuthorityKind) bool {
	for _, a := range s.cfg.State.Authorities() {
		if a.Kind == kind && a.State == identity.AuthorityActive {
			return true
		}
	}
	return false
}

// findAuthority returns the authority with the kind and ID or, for an empty ID, the one in the given state.
func (s *Service) findAuthority(kind identity.AuthorityKind, id string,
	state identity.AuthorityState) (*identity.Authority, bool) {
	for _, a := range s.cfg.State.Authorities() {
		if a.Kind == kind && (id == "" && a.State == state || id != "" && a.ID == id) {
			return &a, true
		}
	}
	return nil, false
}

// LoadAuthorities gives the state's authorities to the CA, and reports whether there are any. A state without any is
// still being rebuilt, and the CA keeps the newer ones from before the restart.
func (s *Service) LoadAuthorities() (found bool) {
	all := s.presentedAuthorities()
	if len(all) == 0 {
		return false
	}
	foreign := s.cfg.State.Foreign()
	for i := range all {
		if all[i].State == identity.AuthorityActive {
			all[i].Vouched = crosscert.Of(&all[i], foreign)
		}
	}
	if err := s.cfg.CA.SetAuthorities(all, s.cfg.Keys.Open); err != nil {
		s.cfg.Log.Error("cannot load the authorities, so this member may be unable to sign; see countersign status",
			"error", err)
	}
	return true
}

// presentedAuthorities returns a copy of the authorities without the cross-certificates of a compromised root. A root
// that was prepared before the compromise has one in the state until the taint, one write after it signs.
func (s *Service) presentedAuthorities() []identity.Authority {
	all := slices.Clone(s.cfg.State.Authorities())
	if r, ok := s.rotation(identity.AuthorityX509); ok && r.Compromised {
		for i := range all {
			if all[i].ID == r.New {
				all[i].Vouched = nil
			}
		}
	}
	return all
}
