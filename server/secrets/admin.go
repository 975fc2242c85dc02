package secrets

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretexpiry"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// Package rpc has checked the admin's role, which package access raises for what a guard covers. No policy applies to
// an admin, so a policy that locks everybody out can be undone.

// PutSecret adds a version.
func (s *Service) PutSecret(ctx context.Context, req *secretv1.PutRequest) (*secretv1.PutResponse, error) {
	if err := s.checkPut(req); err != nil {
		return nil, err
	}
	resp, err := s.put(ctx, req, rpc.CallOf(ctx).Name())
	if err == nil {
		rpc.About(ctx, "", versionDetail(resp.Version))
	}
	return resp, err
}

// GetSecret returns a value, on record like a workload's read.
func (s *Service) GetSecret(ctx context.Context, req *secretv1.GetRequest) (*secretv1.Secret, error) {
	e := s.cfg.RPC.Event(ctx, audit.ReadSecret, audit.OK)
	e.Revision = s.cfg.State.Revision()
	sealed, err := s.current(req.Name, req.Version)
	if err != nil {
		return nil, err
	}
	// A guard may have arrived since the role was checked, and with it a value that is meant to be guarded.
	if s.guarded(req.Name) && !s.mayGuard(ctx) {
		return nil, fmt.Errorf("%w: a secret policy with --guarded covers %s, so reading the secret needs the role %s",
			identity.ErrDenied, req.Name, identity.AdminSecurity)
	}
	e.Subjects, e.Details = []string{req.Name}, audit.Details{versionDetail(sealed.Number)}
	if err := s.cfg.Audit.Record(ctx, e); err != nil {
		return nil, err
	}
	return s.open(ctx, sealed, e)
}

func (s *Service) guarded(name string) bool {
	return s.cfg.State.DecideSecret(nil, name, secret.Read).Guarded
}

func (s *Service) mayGuard(ctx context.Context) bool {
	who := rpc.CallOf(ctx)
	return who.Kind == rpc.Local || s.cfg.Access.RoleOf(who.Caller).Includes(identity.AdminSecurity)
}

// ListSecrets lists secrets by name.
func (s *Service) ListSecrets(_ context.Context,
	req *adminv1.ListSecretsRequest) (*adminv1.ListSecretsResponse, error) {
	prefix := cmp.Or(req.Prefix, secret.Root)
	if err := secret.CheckPrefix(prefix); err != nil {
		return nil, err
	}
	if req.PageSize < 0 || req.PageSize > listPage {
		return nil, fmt.Errorf("%w: page size %d must be between 1 and %d", identity.ErrInvalid, req.PageSize, listPage)
	}
	page, next, err := s.cfg.State.Secrets(prefix, req.PageToken, cmp.Or(int(req.PageSize), listPage))
	if err != nil {
		return nil, err
	}
	resp := &adminv1.ListSecretsResponse{NextPageToken: next}
	for _, found := range page {
		resp.Secrets = append(resp.Secrets, s.infoOf(found))
	}
	return resp, nil
}

func (s *Service) infoOf(found *secret.Secret) *adminv1.SecretInfo {
	v := found.Newest()
	return &adminv1.SecretInfo{
		Name: found.Name, Version: v.Number, CreatedAt: api.TimeToWire(v.CreatedAt),
		ExpiresAt: api.TimeToWire(v.ExpiresAt), Expired: s.passed(v.ExpiresAt), Guarded: s.guarded(found.Name),
	}
}

// ShowSecret returns a secret's versions and the policies that cover it.
func (s *Service) ShowSecret(_ context.Context, req *adminv1.SecretRequest) (*adminv1.ShowSecretResponse, error) {
	if err := checkStatic(req.Name); err != nil {
		return nil, err
	}
	found, err := s.cfg.State.Secret(req.Name)
	if err != nil {
		return nil, s.markMissing(req.Name, err)
	}
	resp := &adminv1.ShowSecretResponse{Secret: s.infoOf(found)}
	for _, v := range found.Versions {
		resp.Versions = append(resp.Versions, &adminv1.SecretVersion{
			Version: v.Number, CreatedAt: api.TimeToWire(v.CreatedAt), ExpiresAt: api.TimeToWire(v.ExpiresAt),
			Expired: s.passed(v.ExpiresAt), By: v.By,
		})
	}
	for _, p := range s.cfg.State.SecretPolicies() {
		switch {
		case !secret.Covers(p.Prefix, req.Name):
		case len(resp.Policies) == listPage:
			resp.OmittedPolicies++
		default:
			resp.Policies = append(resp.Policies, write.PolicyToWire(&p))
		}
	}
	return resp, nil
}

// DestroySecret removes one version, or the secret.
func (s *Service) DestroySecret(ctx context.Context,
	req *adminv1.DestroySecretRequest) (*adminv1.DestroySecretResponse, error) {
	if err := checkStatic(req.Name); err != nil {
		return nil, err
	}
	_, err := s.cfg.State.DestroySecret(ctx, req.Name, req.Version, "")
	err = s.markMissing(req.Name, err)
	if errors.Is(err, identity.ErrNotFound) && req.Version == 0 {
		err = s.cfg.Copies.Destroy(ctx, req.Name, err)
	}
	if err != nil {
		return nil, fmt.Errorf("destroying secret %s: %w", req.Name, err)
	}
	return &adminv1.DestroySecretResponse{}, nil
}

// nearlyFull is the share of a limit from which the check warns.
const nearlyFull = 0.8

// Examine warns of copies in trouble, of limits that are near, and of secrets that have expired or will soon.
func (s *Service) Examine(ctx context.Context, x *checks.Report) {
	s.cfg.Copies.Examine(ctx, x)
	u := s.cfg.State.SecretUsage()
	for _, l := range []struct {
		what       string
		used, most int64
	}{
		{"secrets", int64(u.Secrets), secret.MaxSecrets}, {"bytes of values", u.Bytes, secret.MaxTotalBytes},
		{"policies", int64(len(s.cfg.State.SecretPolicies())), secret.MaxPolicies},
	} {
		if float64(l.used) >= nearlyFull*float64(l.most) {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.General("secrets"),
				Problem:  fmt.Sprintf("there are %d %s, and the limit is %d", l.used, l.what, l.most),
				Remedy: "remove unused secrets with \"countersign secret destroy NAME\", and unused policies with " +
					"\"countersign secret policy delete PREFIX\"",
			})
		}
	}
	now := s.cfg.Clock.Latest()
	found, err := secretexpiry.Scan(ctx, s.cfg.State, s.cfg.TrustDomain, now, s.cfg.MaxTTL)
	if err != nil {
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  place.General("secrets"),
			Problem:  "this member cannot read the secrets: " + err.Error(),
			Remedy:   "check the member's log and disk",
		})
	}
	// The notices come last, so that a full report omits them and not the warnings.
	examineLongLived(ctx, x, found.LongLived, now)
	s.cfg.Planner.ExaminePolicies(ctx, x)
	s.examineMaxTTL(ctx, x, found.TooLong)
	examineExpired(ctx, x, found.Expired)
	examineShortLived(ctx, x, found.ShortLived, now)
}
