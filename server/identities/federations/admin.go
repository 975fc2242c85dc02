package federations

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/types/known/durationpb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/store/txn"
)

// CreateFederation makes a relationship.
func (s *Service) CreateFederation(ctx context.Context,
	req *adminv1.PutFederationRequest) (*adminv1.FederationRelationship, error) {
	if req.Revision != 0 {
		return nil, fmt.Errorf("%w: cannot create a federation with \"revision\" set. Leave that field out, because "+
			"it is only for updates", identity.ErrInvalid)
	}
	return s.putFederation(ctx, req, false)
}

// UpdateFederation replaces a relationship. It keeps the bundle unless the request has one.
func (s *Service) UpdateFederation(ctx context.Context,
	req *adminv1.PutFederationRequest) (*adminv1.FederationRelationship, error) {
	return s.putFederation(ctx, req, true)
}

func (s *Service) putFederation(ctx context.Context, req *adminv1.PutFederationRequest,
	replace bool) (*adminv1.FederationRelationship, error) {
	c := &s.cfg.Federation
	if !c.enabled() {
		return nil, errNoFederation
	}
	f, err := s.relationshipFromWire(req)
	if err != nil {
		return nil, err
	}
	if req.DryRun {
		ctx = txn.Trial(ctx)
	}
	old, err := write.Find(ctx, s.cfg.Writes, f.TrustDomain, s.findFederation)
	switch {
	case err != nil:
		return nil, err
	case old != nil && !replace:
		return nil, fmt.Errorf("%w: federation with %q. Update it, or delete it first",
			identity.ErrExists, f.TrustDomain)
	case old == nil && replace:
		return nil, federationNotFound(f.TrustDomain)
	case old != nil:
		f.ManagedBy = cmp.Or(f.ManagedBy, old.ManagedBy) // omitting the manager does not remove it
		if req.PublishMlDsa == nil {
			f.PublishMLDSA = old.PublishMLDSA
		}
	}
	f.Revision = req.Revision
	kept, _, err := write.Commit(ctx, s.cfg.Writes, Planned{s}.Federations(), old, &f)
	if errors.Is(err, txn.ErrTried) {
		old = cmp.Or(old, &identity.Federation{})
		if f.Bundle != nil {
			f.Bundle.Pinned, f.Bundle.TakenAt = true, s.cfg.Now()
		}
		f.Bundle, f.CreatedAt, f.Revision = cmp.Or(f.Bundle, old.Bundle), old.CreatedAt, old.Revision
		return s.relationshipToWire(&f, true), nil
	} else if err != nil {
		return nil, fmt.Errorf("federating with %q: %w", f.TrustDomain, err)
	}
	s.cfg.Log.Info("federation saved", "trust_domain", kept.TrustDomain, "url", identity.RedactURL(kept.URL),
		"profile", kept.Profile, "endpoint_id", kept.EndpointID, "pinned", f.Bundle != nil)
	return s.relationshipToWire(&kept, true), nil
}

// relationshipFromWire validates the request.
func (s *Service) relationshipFromWire(req *adminv1.PutFederationRequest) (identity.Federation, error) {
	f := identity.Federation{
		TrustDomain: req.TrustDomain, URL: req.Url, Profile: req.Profile, EndpointID: req.EndpointId,
		ManagedBy: req.ManagedBy, PublishMLDSA: req.GetPublishMlDsa(),
	}
	if err := identity.CheckFederation(s.cfg.TrustDomain, &f); err != nil {
		return f, err
	}
	if req.Bundle == nil {
		return f, nil
	}
	b, err := api.BundleFromWire(req.Bundle)
	if err != nil {
		return f, err
	}
	if b.TrustDomain.Name() != f.TrustDomain {
		return f, fmt.Errorf(
			"%w: the bundle belongs to trust domain %q, not %q",
			identity.ErrInvalid, b.TrustDomain.Name(), f.TrustDomain)
	}
	f.Bundle = &identity.FederatedBundle{Sequence: b.Sequence, RefreshHint: b.RefreshHint, X509: b.X509, JWT: b.JWT}
	return f, nil
}

func (s *Service) findFederation(td string) (*identity.Federation, bool) {
	all := s.cfg.State.Federations()
	i := slices.IndexFunc(all, func(f identity.Federation) bool { return f.TrustDomain == td })
	if i < 0 {
		return nil, false
	}
	return &all[i], true
}

// DeleteFederation ends a relationship: its bundle is gone from every agent at once.
func (s *Service) DeleteFederation(ctx context.Context,
	req *adminv1.DeleteFederationRequest) (*adminv1.DeleteFederationResponse, error) {
	c := &s.cfg.Federation
	if !c.enabled() {
		return nil, errNoFederation
	}
	if req.DryRun {
		ctx = txn.Trial(ctx)
	}
	old, err := write.Find(ctx, s.cfg.Writes, req.TrustDomain, s.findFederation)
	if old == nil {
		return nil, cmp.Or(err, federationNotFound(req.TrustDomain))
	}
	resp := &adminv1.DeleteFederationResponse{Entries: s.entriesWith(req.TrustDomain)}
	if _, _, err := write.Commit(ctx, s.cfg.Writes, Planned{s}.Federations(), old, nil); errors.Is(err, txn.ErrTried) {
		return resp, nil
	} else if err != nil {
		return nil, fmt.Errorf("deleting the federation with %q: %w", req.TrustDomain, err)
	}
	s.cfg.Log.Info("federation deleted", "trust_domain", req.TrustDomain, "entries", resp.Entries)
	return resp, nil
}

// entriesWith counts the entries that federate with a trust domain.
func (s *Service) entriesWith(td string) (n uint32) {
	for after := ""; ; {
		var page []*identity.Entry
		page, after = s.cfg.State.Entries(after, 1000)
		for _, e := range page {
			if slices.Contains(e.FederatesWith, td) {
				n++
			}
		}
		if after == "" {
			return n
		}
	}
}

// ListFederations lists all: there are few.
func (s *Service) ListFederations(ctx context.Context, _ *adminv1.Empty) (*adminv1.ListFederationsResponse, error) {
	return s.Federations(ctx)
}

// Federations is ListFederations for the member's own use, without an audit record.
func (s *Service) Federations(ctx context.Context) (*adminv1.ListFederationsResponse, error) {
	if !s.cfg.Federation.enabled() {
		return nil, errNoFederation
	}
	known, err := s.refreshStates(ctx)
	resp := &adminv1.ListFederationsResponse{}
	for _, f := range s.cfg.State.Federations() {
		r := s.relationshipToWire(&f, false)
		withStatus(r, known, err)
		resp.Federations = append(resp.Federations, r)
	}
	return resp, nil
}

// GetFederation returns one relationship with its bundle.
func (s *Service) GetFederation(ctx context.Context,
	req *adminv1.NameRequest) (*adminv1.FederationRelationship, error) {
	if !s.cfg.Federation.enabled() {
		return nil, errNoFederation
	}
	f, ok := s.findFederation(req.Name)
	if !ok {
		return nil, federationNotFound(req.Name)
	}
	r := s.relationshipToWire(f, true)
	r.Entries = s.entriesWith(f.TrustDomain)
	known, err := s.refreshStates(ctx)
	withStatus(r, known, err)
	return r, nil
}

func withStatus(r *adminv1.FederationRelationship, known map[string]*adminv1.RefreshStatus, err error) {
	switch st := known[r.TrustDomain]; {
	case err != nil:
		r.StatusUnknownBecause = "asking the leader: " + rpc.ShortText(err.Error())
	case st != nil:
		r.Status = st
	default:
		r.StatusUnknownBecause = "the leader has not fetched the bundle yet"
	}
}

// RefreshFederation has the member that leads ask the partner now.
func (s *Service) RefreshFederation(ctx context.Context,
	req *adminv1.NameRequest) (*adminv1.FederationRelationship, error) {
	c := &s.cfg.Federation
	if !c.enabled() {
		return nil, errNoFederation
	}
	if _, ok := s.findFederation(req.Name); !ok {
		return nil, federationNotFound(req.Name)
	}
	m, self, err := s.leader()
	if err != nil {
		return nil, err
	}
	if self {
		err = c.Refresher.Refresh(ctx, req.Name, s.cfg.State.Federations, s.StoreBundle)
	} else {
		err = s.askLeader(ctx, m, func(c memberv1.RefreshingClient) error {
			_, err := c.Refresh(ctx, &memberv1.RefreshRequest{TrustDomain: req.Name})
			return err
		})
	}
	if err != nil {
		return nil, fmt.Errorf("refreshing the bundle of %q: %w", req.Name, err)
	}
	// Wait until this member has the leader's write.
	if err := s.cfg.Cluster.ReadBarrier(ctx); err != nil {
		return nil, err
	}
	return s.GetFederation(ctx, req)
}

// DescribeEndpoint says what a partner needs to know of us.
func (s *Service) DescribeEndpoint(_ context.Context,
	req *adminv1.DescribeEndpointRequest) (*adminv1.BundleEndpoint, error) {
	profile := req.Profile
	all := s.cfg.Federation.Endpoints
	for _, p := range []string{identity.ProfileSPIFFE, identity.ProfileWeb} {
		if profile == "" && slices.ContainsFunc(all, func(e Endpoint) bool { return e.Profile == p }) {
			profile = p
		}
	}
	i := slices.IndexFunc(all, func(e Endpoint) bool { return e.Profile == profile })
	switch {
	case len(all) == 0:
		return nil, fmt.Errorf(
			"%w: this member has no bundle endpoint. Set public.listen and public.url in the configuration "+
				`file of every member ("countersign dev" cannot serve this endpoint)`,
			identity.ErrPrecondition)
	case i < 0:
		return nil, fmt.Errorf("%w: this member has no bundle endpoint with profile %q. It serves %s",
			identity.ErrPrecondition, rpc.ShortText(profile), all[0].Profile)
	}
	b := s.cfg.State.Bundle().ForWorkloads() // as the endpoint serves it
	if b.Sequence == 0 {
		return nil, fmt.Errorf("%w: the trust domain has no bundle yet. Try again in a moment", identity.ErrUnavailable)
	}
	out := &adminv1.BundleEndpoint{
		TrustDomain: s.cfg.TrustDomain.Name(), Url: all[i].URL, Profile: profile, Bundle: api.BundleToWire(b),
	}
	out.Bundle.RefreshHintSeconds = int64(s.cfg.Federation.RefreshHint.Seconds())
	if profile == identity.ProfileSPIFFE {
		id, err := identity.BundleEndpointID(s.cfg.TrustDomain)
		if err != nil {
			return nil, err
		}
		out.EndpointId = id.String()
	}
	return out, nil
}

func (s *Service) relationshipToWire(f *identity.Federation, whole bool) *adminv1.FederationRelationship {
	out := &adminv1.FederationRelationship{
		TrustDomain: f.TrustDomain, Url: f.URL, Profile: f.Profile, EndpointId: f.EndpointID,
		CreatedAt: api.TimeToWire(f.CreatedAt), Revision: f.Revision, ManagedBy: f.ManagedBy,
		PublishMlDsa: f.PublishMLDSA,
	}
	b := f.Bundle
	if b == nil {
		return out
	}
	out.Sequence, out.X509Authorities, out.JwtAuthorities = b.Sequence, uint32(len(b.X509)), uint32(len(b.JWT))
	out.TakenAt, out.Pinned = api.TimeToWire(b.TakenAt), b.Pinned
	if b.RefreshHint > 0 {
		out.RefreshHint = durationpb.New(b.RefreshHint)
	}
	if whole {
		out.Bundle = api.BundleToWire(f.TrustBundle())
	}
	return out
}

func federationNotFound(trustDomain string) error {
	return fmt.Errorf("%w: no federation with %q. To list the federations, run: `countersign federation list`",
		identity.ErrNotFound, trustDomain)
}
