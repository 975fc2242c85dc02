package federations

import (
	"cmp"
	"context"
	"fmt"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
)

// Planned has the kind of record that this package writes. It checks a record against the state after a change.
type Planned struct{ after *Service }

// Planned returns the checks for changes that lead to the given state.
func (s *Service) Planned(after State) Planned {
	cfg := s.cfg
	cfg.State = after
	return Planned{&Service{cfg: cfg}}
}

// Federations returns the kind of federations. A new record without a bundle, or with the old one's, keeps the stored
// bundle. An update requires the new record's Revision, unless that is 0.
func (p Planned) Federations() *write.Kind[identity.Federation] {
	return &write.Kind[identity.Federation]{
		Table: "federations", Key: func(f *identity.Federation) string { return f.TrustDomain },
		Call: federationCall, Plan: p.after.planFederation,
		Revision: func(f *identity.Federation) uint64 {
			if f.Bundle == nil {
				return f.Revision
			}
			return max(f.Revision, f.Bundle.Revision)
		},
	}
}

// pinned returns the bundle that a change stores, or nil.
func pinned(old, next *identity.Federation) *identity.FederatedBundle {
	b := next.Bundle
	if b == nil || old != nil && old.Bundle == b {
		return nil
	}
	return &identity.FederatedBundle{Sequence: b.Sequence, RefreshHint: b.RefreshHint, X509: b.X509, JWT: b.JWT}
}

func federationCall(old, next *identity.Federation) (string, any) {
	if next == nil {
		return adminv1.Federation_DeleteFederation_FullMethodName,
			&adminv1.DeleteFederationRequest{TrustDomain: old.TrustDomain}
	}
	req := &adminv1.PutFederationRequest{
		TrustDomain: next.TrustDomain, Url: next.URL, Profile: next.Profile, EndpointId: next.EndpointID,
		ManagedBy: next.ManagedBy, PublishMlDsa: &next.PublishMLDSA,
	}
	if td, err := spiffeid.TrustDomainFromString(next.TrustDomain); err == nil && pinned(old, next) != nil {
		req.Bundle = api.BundleToWire(next.Bundle.Bundle(td))
	}
	if old == nil {
		return adminv1.Federation_CreateFederation_FullMethodName, req
	}
	return adminv1.Federation_UpdateFederation_FullMethodName, req
}

func (s *Service) planFederation(_ context.Context, r *effects.Report,
	old, next *identity.Federation) (write.Write[identity.Federation], error) {
	if next == nil {
		r.Lose("workloads no longer trust the identities of %s", old.TrustDomain)
		return write.ByKey[identity.Federation](s.cfg.State.DeleteFederation, old.TrustDomain), nil
	}
	f, was := *next, cmp.Or(old, &identity.Federation{})
	if f.Bundle = pinned(old, next); f.Bundle != nil {
		*f.Bundle, _ = s.fit(f.TrustDomain, f.Bundle.Bundle(spiffeid.TrustDomain{})) // the next fetch reports the rest
	}
	if f.PublishMLDSA && !was.PublishMLDSA {
		r.Gain("programs get the ML-DSA keys of %s in their JWKS and bundle maps", f.TrustDomain)
	} else if was.PublishMLDSA && !f.PublishMLDSA {
		r.Lose("programs no longer get the ML-DSA keys of %s in their JWKS and bundle maps", f.TrustDomain)
	}
	if was.URL != f.URL || was.Profile != f.Profile || was.EndpointID != f.EndpointID || f.Bundle != nil {
		r.Gain("workloads that federate with %s trust the keys that %s serves",
			f.TrustDomain, identity.RedactURL(f.URL))
	}
	err := s.checkRelationship(&f, was.Bundle)
	if err == nil && old == nil {
		err = s.checkNewPartner(f.TrustDomain)
	}
	return func(ctx context.Context) (identity.Federation, error) {
		return s.cfg.State.PutFederation(ctx, s.cfg.Now(), f, old != nil, next.Revision)
	}, err
}

// checkRelationship refuses an endpoint that nothing could authenticate, and a bundle with another trust domain's key.
// kept is the stored bundle.
func (s *Service) checkRelationship(f *identity.Federation, kept *identity.FederatedBundle) error {
	needsRoots := f.Profile == identity.ProfileSPIFFE
	switch {
	case !s.cfg.Federation.enabled():
		return errNoFederation
	case f.Bundle != nil && needsRoots && len(f.Bundle.X509) == 0:
		return fmt.Errorf("%w: the bundle has no X.509 authority to verify the endpoint with", identity.ErrInvalid)
	case f.Bundle != nil:
		return s.checkDistinctAuthorities(f.TrustDomain, f.Bundle, anyPartner)
	case needsRoots && (kept == nil || len(kept.X509) == 0):
		return fmt.Errorf("%w: profile %s needs the other trust domain's current bundle to verify its endpoint. Pass "+
			"the bundle with --bundle-file, or accept an invite from that trust domain: `countersign federation "+
			"accept TOKEN`",
			identity.ErrInvalid, identity.ProfileSPIFFE)
	}
	return nil
}

// EntryWarnings is that of Service.
func (p Planned) EntryWarnings(e *identity.Entry) []string { return p.after.EntryWarnings(e) }
