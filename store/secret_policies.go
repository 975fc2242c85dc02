package store

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// DecideSecret asks the policies: see secret.Policies.Decide.
func (s *Store) DecideSecret(ids []string, name string, c secret.Capability) secret.Decision {
	s.mu.RLock()
	defer s.mu.RUnlock()
	d := s.view.policies.Decide(ids, name, c)
	d.Revision = s.view.revision
	return d
}

// SecretPolicy returns one policy.
func (s *Store) SecretPolicy(prefix string, id identity.Pattern) (*secret.Policy, bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	p := s.view.policies.Get(prefix, id)
	return p, p != nil
}

// SecretPolicies returns all policies, ordered by key.
func (s *Store) SecretPolicies() []secret.Policy {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.policies.All()
}

// GuardedSecretPolicies returns the guarded policies, ordered by key.
func (s *Store) GuardedSecretPolicies() []secret.Policy {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.policies.Guarded()
}

type policyData struct {
	Policy   secret.Policy `json:"policy"` // of a deletion: only its prefix and ID
	MayGuard bool          `json:"may_guard,omitempty"`
}

const ownedPolicy = "a secret policy with an owner"

func levelOfPolicy(p *secret.Policy) uint32 {
	if p.ManagedBy != "" {
		return level4
	}
	return level3
}

// SetSecretPolicy normalizes a policy and creates or replaces it. Unless mayGuard is set, it refuses (ErrDenied) a
// guarded policy, and to replace one. ErrExhausted: there are too many.
func (w *Writer) SetSecretPolicy(ctx context.Context, p secret.Policy, mayGuard bool) (secret.Policy, error) {
	p, err := secret.Normalize(p)
	if err == nil && p.ManagedBy != "" {
		err = w.needLevel(levelOfPolicy(&p), ownedPolicy)
	}
	if err != nil {
		return p, err
	}
	return propose[secret.Policy](ctx, w, setSecretPolicy, time.Time{}, policyData{p, mayGuard})
}

// DeleteSecretPolicy removes a policy and returns it, or ErrNotFound. A guarded one needs mayGuard (ErrDenied).
func (w *Writer) DeleteSecretPolicy(ctx context.Context, prefix string, id identity.Pattern,
	mayGuard bool) (secret.Policy, error) {
	p, err := secret.Normalize(secret.Policy{Prefix: prefix, ID: id, Deny: true})
	if err != nil {
		return p, err
	}
	return propose[secret.Policy](ctx, w, deleteSecretPolicy, time.Time{},
		policyData{secret.Policy{Prefix: p.Prefix, ID: p.ID}, mayGuard})
}

// policyToChange returns the stored policy with the command's key, or nil.
func (a *applier) policyToChange(d *policyData) (*secret.Policy, error) {
	old, err := policyTable.get(a.state, d.Policy.Key())
	if err == nil && !d.MayGuard && (d.Policy.Guarded || old != nil && old.Guarded) {
		err = fmt.Errorf("%w: policy %s is protected (it was set with --guarded), so only an admin with the role "+
			"security can change it", identity.ErrDenied, d.Policy.Key())
	}
	return old, err
}

func (a *applier) setSecretPolicy(d *policyData) (any, error) {
	p, limit := &d.Policy, uint64(secret.MaxPolicies)
	if err := cmp.Or(p.Check(), needLevel(a.level, levelOfPolicy(p), ownedPolicy)); err != nil {
		return nil, err
	}
	if p.Deny {
		limit += secret.PolicyReserve
	}
	old, err := a.policyToChange(d)
	if err == nil && old == nil {
		if a.counter(metaPolicies) >= limit {
			return nil, fmt.Errorf("%w: there are already %d secret policies. "+
				"Delete some, or combine them under wider prefixes", identity.ErrExhausted, a.counter(metaPolicies))
		}
		err = a.setCounter(metaPolicies, a.counter(metaPolicies)+1)
	}
	if err != nil {
		return nil, err
	}
	p.Revision = a.index
	statesOwner := p.Deny && a.level >= level10 // otherwise, omitting the owner does not remove it
	if old != nil && !statesOwner {
		p.ManagedBy = cmp.Or(p.ManagedBy, old.ManagedBy)
	}
	a.changed(change{policy: p})
	return p, policyTable.put(a, p)
}

func (a *applier) deleteSecretPolicy(d *policyData) (any, error) {
	old, err := a.policyToChange(d)
	if err == nil && old == nil {
		err = fmt.Errorf("%w: policy %s", identity.ErrNotFound, d.Policy.Key())
	}
	if err == nil {
		err = a.setCounter(metaPolicies, a.counter(metaPolicies)-1)
	}
	if err != nil {
		return nil, err
	}
	a.changed(change{policy: old, policyGone: true})
	return old, policyTable.delete(a, old.Key())
}
