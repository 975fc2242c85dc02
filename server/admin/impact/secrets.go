package impact

import (
	"context"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/change/view"
)

// maxPolicies exceeds the policies that can cover one name and one ID.
const maxPolicies = secret.MaxPolicies + secret.PolicyReserve

// judgeSecrets finds the secrets that a workload uses and may use now, and could no longer use.
func (a *assessment) judgeSecrets(ctx context.Context, uses []*secretUse) {
	destroyed := map[string]bool{}
	for _, c := range a.after.Changes {
		if old, next, _ := view.As[secret.Secret](c); old != nil && next == nil {
			destroyed[old.Name] = true
		}
	}

	for _, u := range uses {
		if ctx.Err() != nil {
			return
		}
		if !a.before.allows([]string{u.Id}, u) { // an earlier change has cut it
			continue
		}

		ids, uncertain, cause := []string{u.Id}, false, "the policies would not allow it"
		if l := a.lossOf(u.Id); l != nil {
			ids, uncertain = l.instead, l.uncertain
			if len(ids) == 0 {
				cause = l.cause
			} else {
				cause = l.cause + ", and with the new ID " + cause
			}
		}
		if destroyed[u.Name] {
			uncertain, cause = false, "it would be destroyed"
		} else if a.after.allows(ids, u) {
			continue
		}

		a.report.add(&cut{
			Kind: kindSecret, Id: u.Id, Target: u.Name, Last: u.Last, Uncertain: uncertain,
			Text: "secret " + u.Name + " for " + u.Id + ", because " + cause,
		})
	}
}

// allows decides a use for a workload with these IDs. It copies into its index only the policies that can bear on the
// decision, which are the guards and those that cover the name and one of the IDs.
func (s *side) allows(ids []string, u *secretUse) bool {
	if s.policies == nil {
		s.policies = secret.NewPolicies(s.GuardedSecretPolicies()...)
	}
	for _, id := range ids {
		covering, _ := s.SecretPoliciesOverlapping(u.Name, identity.Pattern(id), maxPolicies)
		for _, p := range covering {
			s.policies.Put(p)
		}
	}
	return s.policies.Decide(ids, u.Name, secret.Capability(u.Capability)).Allowed
}
