package write

import (
	"context"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/store/txn"
)

// This file has the kinds that need no service of their own. Each other kind is in the package of its handlers.

// RuleStore stores intentions. It must validate and normalize them.
type RuleStore interface {
	CreateIntention(ctx context.Context, now time.Time, r identity.Intention) (identity.Intention, error)
	UpdateIntention(ctx context.Context, now time.Time, r identity.Intention,
		ifRevision uint64) (identity.Intention, error)
	DeleteIntention(ctx context.Context, id string) (identity.Intention, error)
}

// Intentions returns the kind of intentions. An update requires the new record's Revision, unless that is 0.
func Intentions(st RuleStore, now time.Time) *Kind[identity.Intention] {
	type rule = identity.Intention
	return &Kind[rule]{
		Table: txn.Intention, Key: func(r *rule) string { return r.ID },
		Revision: func(r *rule) uint64 { return r.Revision },
		Call: func(old, next *rule) (string, any) {
			if next == nil {
				return adminv1.Intentions_DeleteIntention_FullMethodName, &adminv1.IntentionRequest{Id: old.ID}
			}
			req := &adminv1.PutIntentionRequest{Intention: api.IntentionToWire(next)}
			if old == nil {
				return adminv1.Intentions_CreateIntention_FullMethodName, req
			}
			return adminv1.Intentions_UpdateIntention_FullMethodName, req
		},
		Plan: func(_ context.Context, _ *effects.Report, old, next *rule) (Write[rule], error) {
			return func(ctx context.Context) (rule, error) {
				switch {
				case next == nil:
					return st.DeleteIntention(ctx, old.ID)
				case old == nil:
					return st.CreateIntention(ctx, now, *next)
				}
				return st.UpdateIntention(ctx, now, *next, next.Revision)
			}, nil
		},
	}
}

// PolicyStore stores secret policies.
type PolicyStore interface {
	SetSecretPolicy(ctx context.Context, p secret.Policy, mayGuard bool) (secret.Policy, error)
	DeleteSecretPolicy(ctx context.Context, prefix string, id identity.Pattern, mayGuard bool) (secret.Policy, error)
}

// Guard is the part of *access.Service that a change of a policy needs.
type Guard interface {
	CheckGuard(identity.Pattern) (entries []string, err error)
	RoleOf(rpc.Caller) identity.AdminRole
}

// PolicyToWire converts a policy.
func PolicyToWire(p *secret.Policy) *adminv1.SecretPolicy {
	out := &adminv1.SecretPolicy{
		Prefix: p.Prefix, Id: string(p.ID), Deny: p.Deny, Guarded: p.Guarded, Revision: p.Revision,
		ManagedBy: p.ManagedBy,
	}
	for _, c := range p.Can {
		out.Can = append(out.Can, string(c))
	}
	return out
}

// Policies returns the kind of secret policies, for the changes of one call.
func Policies(st PolicyStore, guard Guard) *Kind[secret.Policy] {
	type policy = secret.Policy
	checks := &guardChecks{guard: guard, known: map[identity.Pattern]guardCheck{}}
	return &Kind[policy]{
		Table: txn.SecretPolicy, Key: (*policy).Key,
		Revision: func(r *policy) uint64 { return r.Revision },
		Call: func(old, next *policy) (string, any) {
			if next == nil {
				return adminv1.Secrets_DeleteSecretPolicy_FullMethodName,
					&adminv1.SecretPolicy{Prefix: old.Prefix, Id: string(old.ID)}
			}
			return adminv1.Secrets_SetSecretPolicy_FullMethodName, PolicyToWire(next)
		},
		Plan: func(ctx context.Context, r *effects.Report, old, next *policy) (Write[policy], error) {
			who := rpc.CallOf(ctx) // the store asks again, because a guard may arrive meanwhile
			mayGuard := who.Kind == rpc.Local || Offline(ctx) ||
				guard.RoleOf(who.Caller).Includes(identity.AdminSecurity)
			switch {
			case next == nil:
				r.Summarize("policy %s would be deleted", old.Key())
				return func(ctx context.Context) (policy, error) {
					return st.DeleteSecretPolicy(ctx, old.Prefix, old.ID, mayGuard)
				}, nil
			case old == nil:
				r.Summarize("policy %s would be created", next.Key())
			default:
				r.Summarize("policy %s would be replaced", next.Key())
			}
			return func(ctx context.Context) (policy, error) { return st.SetSecretPolicy(ctx, *next, mayGuard) },
				checks.check(r, old, next)
		},
	}
}

// guardChecks asks once about each pattern, because many policies of one call may name the same wide one.
type guardChecks struct {
	guard Guard
	known map[identity.Pattern]guardCheck
}

type guardCheck struct {
	entries []string
	err     error
}

// check refuses a guard that would take an ID from its holders, and warns of the entries that give its IDs.
func (g *guardChecks) check(r *effects.Report, old, next *secret.Policy) error {
	if !next.Guarded || next.Deny {
		return nil
	}
	found, known := g.known[next.ID]
	if !known {
		found.entries, found.err = g.guard.CheckGuard(next.ID)
		g.known[next.ID] = found
	}
	if len(found.entries) > 0 && (old == nil || !old.Guarded || old.Deny) {
		r.Warn(warning.GuardAdded, "these entries already issue IDs that the policy covers, so check which workloads "+
			"can match them: %s",
			effects.Some(found.entries))
	}
	return found.err
}
