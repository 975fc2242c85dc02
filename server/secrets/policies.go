package secrets

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/store/txn"
)

// maxNamed is how many identities a message names.
const maxNamed = 5

// parsePolicy returns the normalized policy, without its owner.
func parsePolicy(req *adminv1.SecretPolicy) (secret.Policy, error) {
	can, err := secret.ParseCapabilities(req.Can)
	if err != nil {
		return secret.Policy{}, err
	}
	return secret.Normalize(secret.Policy{
		Prefix: req.Prefix, ID: identity.Pattern(req.Id), Can: can, Deny: req.Deny, Guarded: req.Guarded,
	})
}

// findPolicy returns the stored policy with p's prefix and ID, or nil.
func (s *Service) findPolicy(ctx context.Context, p *secret.Policy) (*secret.Policy, error) {
	return write.Find(ctx, s.cfg.Writes, p.Key(), func(string) (*secret.Policy, bool) {
		return s.cfg.State.SecretPolicy(p.Prefix, p.ID)
	})
}

// SetSecretPolicy creates or replaces a policy.
func (s *Service) SetSecretPolicy(ctx context.Context,
	req *adminv1.SecretPolicy) (*adminv1.SecretPolicyResponse, error) {
	p, err := parsePolicy(req)
	if err != nil {
		return nil, err
	}
	kept, warnings, err := s.setPolicy(ctx, p)
	if err != nil {
		return nil, fmt.Errorf("setting the policy: %w", err)
	}
	if !slices.Equal(kept.Can, p.Can) || kept.Guarded != p.Guarded {
		rpc.About(ctx, "", audit.Detail{Key: "added_to_existing", Value: "true"})
	}
	s.cfg.Log.Info("secret policy set", "policy", p.Key(), "can", kept.Can, "deny", p.Deny, "guarded", kept.Guarded)
	return &adminv1.SecretPolicyResponse{Policy: write.PolicyToWire(&kept), Warnings: warnings}, nil
}

// setPolicy writes only over the version that it has judged, so that it cannot overwrite a deny that arrives meanwhile.
// If one does, it starts again from that.
func (s *Service) setPolicy(ctx context.Context, asked secret.Policy) (secret.Policy, []string, error) {
	kind := write.Policies(s.cfg.State, s.cfg.Access)
	for attempt := 1; ; attempt++ {
		old, err := s.findPolicy(ctx, &asked)
		if err != nil {
			return asked, nil, err
		}
		next := successor(old, asked, callmeta.Accepted(ctx))
		if next.DeniesMore(old) {
			// An owner may shorten or prune its own deny, so its next apply would lift this one without being asked to.
			next.ManagedBy = ""
		}
		judged := kind.Change(old, next).Condition()

		kept, warnings, err := write.Commit(txn.Require(ctx, []txn.Record{judged}), s.cfg.Writes, kind, old, next)
		if !errors.Is(err, identity.ErrPrecondition) || txn.InTrial(ctx) || attempt == putAttempts {
			return kept, warnings, err
		}
		if s.catchUp(ctx) != nil {
			return kept, warnings, err
		}
		if now, _ := s.cfg.State.SecretPolicy(asked.Prefix, asked.ID); kind.Change(now, next).Condition() == judged {
			return kept, warnings, err
		}
	}
}

// successor returns the policy that takes the place of old, which may be nil. A deny must neither be refused nor open
// anything, so it adds to an earlier deny and keeps a guard, unless the caller accepts their end.
func successor(old *secret.Policy, next secret.Policy, accepted []string) *secret.Policy {
	if old == nil {
		return &next
	}

	next.ManagedBy = old.ManagedBy
	if next.Deny && old.Guarded && !slices.Contains(accepted, string(warning.GuardRemoved)) {
		next.Guarded = true
	}
	if next.Deny && old.Deny && !slices.Contains(accepted, string(warning.DenyLifted)) {
		both := slices.Concat(old.Can, next.Can)
		next.Can = slices.DeleteFunc(secret.Capabilities(),
			func(c secret.Capability) bool { return !slices.Contains(both, c) })
	}
	return &next
}

// DeleteSecretPolicy deletes a policy and returns it. The audit record says what the policy was.
func (s *Service) DeleteSecretPolicy(ctx context.Context,
	req *adminv1.SecretPolicy) (*adminv1.SecretPolicyResponse, error) {
	key, err := parsePolicy(&adminv1.SecretPolicy{Prefix: req.Prefix, Id: req.Id, Deny: true})
	if err != nil {
		return nil, err
	}
	old, err := s.findPolicy(ctx, &key)
	if old == nil {
		return nil, cmp.Or(err, fmt.Errorf("deleting the policy: %w: policy %s", identity.ErrNotFound, key.Key()))
	}
	p, warnings, err := write.Commit(ctx, s.cfg.Writes, write.Policies(s.cfg.State, s.cfg.Access), old, nil)
	if err != nil {
		return nil, fmt.Errorf("deleting the policy: %w", err)
	}
	resp := &adminv1.SecretPolicyResponse{Policy: write.PolicyToWire(&p), Warnings: warnings}
	rpc.About(ctx, "", rpc.SecretPolicyDetails(resp.Policy)...)
	s.cfg.Log.Info("secret policy deleted", "policy", p.Key())
	return resp, nil
}

// Previews describes what changes of policies would do.
type Previews struct{ service *Service }

// Previews returns the previews of the service's changes.
func (s *Service) Previews() Previews { return Previews{s} }

// SetSecretPolicy previews a new policy, or the replacement of one.
func (v Previews) SetSecretPolicy(ctx context.Context, req *adminv1.SecretPolicy) (*adminv1.PreviewResponse, error) {
	return write.Preview(ctx, v.service.SetSecretPolicy, req)
}

// DeleteSecretPolicy previews the deletion of a policy.
func (v Previews) DeleteSecretPolicy(ctx context.Context, req *adminv1.SecretPolicy) (*adminv1.PreviewResponse, error) {
	return write.Preview(ctx, v.service.DeleteSecretPolicy, req)
}

// ListSecretPolicies lists policies by prefix and ID.
func (s *Service) ListSecretPolicies(_ context.Context,
	req *adminv1.ListSecretPoliciesRequest) (*adminv1.ListSecretPoliciesResponse, error) {
	prefix := cmp.Or(req.Prefix, secret.Root)
	if err := secret.CheckPrefix(prefix); err != nil {
		return nil, err
	}
	resp, last := &adminv1.ListSecretPoliciesResponse{}, ""
	for _, p := range s.cfg.State.SecretPolicies() {
		if p.Key() <= req.PageToken || !secret.Covers(prefix, p.Prefix) && !secret.Covers(p.Prefix, prefix) {
			continue
		}
		if len(resp.Policies) == listPage {
			resp.NextPageToken = last
			break
		}
		resp.Policies, last = append(resp.Policies, write.PolicyToWire(&p)), p.Key()
	}
	return resp, nil
}

// CheckSecretAccess decides as for a workload with these identities, and says why.
func (s *Service) CheckSecretAccess(_ context.Context,
	req *adminv1.CheckSecretAccessRequest) (*adminv1.CheckSecretAccessResponse, error) {
	can, err := secret.ParseCapabilities([]string{cmp.Or(req.Capability, string(secret.Read))})
	if err != nil {
		return nil, err
	}
	if err := secret.CheckPrefix(req.Name); err != nil {
		return nil, err
	}
	if len(req.Ids) == 0 || len(req.Ids) > rpc.MaxIdentities {
		return nil, fmt.Errorf("%w: the request has %d SPIFFE IDs, expected 1 to %d",
			identity.ErrInvalid, len(req.Ids), rpc.MaxIdentities)
	}
	// A member never authenticates a workload by an ID of another trust domain, so policies for such IDs do not count.
	var local []string
	for _, id := range req.Ids {
		parsed, err := spiffeid.FromString(id)
		if err != nil || len(id) > 2048 {
			return nil, fmt.Errorf("%w: %.200q must be the SPIFFE ID of one workload, such as %s/web",
				identity.ErrInvalid, id, s.cfg.TrustDomain.IDString())
		}
		if parsed.MemberOf(s.cfg.TrustDomain) {
			local = append(local, id)
		}
	}
	if len(local) == 0 {
		return &adminv1.CheckSecretAccessResponse{Reason: effects.ForeignIDReason(req.Ids[0], s.cfg.TrustDomain)}, nil
	}
	d, unblocked := s.decide(local, req.Name, can[0]), s.askPolicies(local, req.Name, can[0])
	resp := &adminv1.CheckSecretAccessResponse{Allowed: d.Allowed, Reason: "no policy allows it"}
	switch {
	case d.Allowed:
		resp.Reason, resp.Policy = "policy "+d.Policy.Key()+" allows it", write.PolicyToWire(d.Policy)
	case unblocked.Allowed:
		resp.Reason = "policy " + unblocked.Policy.Key() + " would allow it, but a revocation blocks " + unblocked.ID
	case d.Policy != nil:
		resp.Reason, resp.Policy = "policy "+d.Policy.Key()+" denies it, and a deny overrides every allow",
			write.PolicyToWire(d.Policy)
	case d.Guarded:
		resp.Reason = "only a guarded policy can allow access to this name, and none does"
	}
	return resp, nil
}
