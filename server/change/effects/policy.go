package effects

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/txn"
)

// policiesOverlapping returns the policies that share a name and an ID with the arguments.
func (p *plan) policiesOverlapping(prefix string, id identity.Pattern) (_ []*secret.Policy, complete bool) {
	return p.view.SecretPoliciesOverlapping(prefix, id, maxCompared)
}

// changePolicy judges the replacement of stored by n. Either may be nil.
func (p *plan) changePolicy(stored, n *secret.Policy) {
	key, old, existed := cmp.Or(n, stored), cmp.Or(stored, &secret.Policy{}), stored != nil
	p.restOn(txn.SecretPolicy, key.Key(), old.Revision)
	switch {
	case old.ManagedBy == "":
	case n != nil && n.Deny && n.ManagedBy == "":
		p.warn(Caution, warning.Managed, "this policy is no longer managed by %s, whose applies skip it while they "+
			"would lift this deny. Add the deny to that owner's file", old.ManagedBy)
	case p.detailed:
		p.warn(Caution, warning.Managed, "%s", ManagedWarning(old.ManagedBy))
	}
	if added := without(allowed(n), allowed(old)); len(added) > 0 && p.isLocal(key.ID) {
		p.gain("%s may %s %s, unless a policy denies it", key.ID, Some(added), key.Prefix)
		if existed && !old.Deny {
			p.warn(Widens, warning.AllowWidened, "this replaces the existing policy for this prefix and ID, and also "+
				"allows %s",
				Some(added))
		}
	}
	if dropped := without(allowed(old), allowed(n)); len(dropped) > 0 {
		p.endAllowance(old, n, dropped)
	}
	if added := without(denied(n), denied(old)); len(added) > 0 {
		p.lose("%s may not %s %s, even if other policies allow it", key.ID, Some(added), key.Prefix)
	}
	if lifted := without(denied(old), denied(n)); len(lifted) > 0 {
		p.liftDenial(old, n, lifted)
	}
	p.keepKubernetesPolicy(old, n)
	if old.Guarded && (n == nil || !n.Guarded) {
		p.endGuard(old, n)
	}
	if n == nil {
		return
	}
	if n.Guarded && !n.Deny && (!old.Guarded || old.Deny) {
		p.warn(Caution, warning.GuardAdded, "guarding is not retroactive. SVIDs that were issued or minted earlier "+
			"are accepted until they expire, and operators may already have read the current values")
	}
	Examine(&p.Report, stored, n, p.examinePolicy)
}

func allowed(x *secret.Policy) []secret.Capability {
	if x == nil || x.Deny {
		return nil
	}
	return x.Can
}

func denied(x *secret.Policy) []secret.Capability {
	if x == nil || !x.Deny {
		return nil
	}
	return x.Can
}

// spans reports whether a policy is about all of these names, IDs and capabilities.
func spans(x *secret.Policy, prefix string, id identity.Pattern, can ...secret.Capability) bool {
	return secret.Covers(x.Prefix, prefix) && x.ID.Matches(string(id)) && len(without(can, x.Can)) == 0 &&
		(x.Deny || x.Prefix != secret.Root || !secret.Reserved(prefix))
}

// guarded reports whether a stored guard covers the prefix.
func (p *plan) guarded(prefix string) bool {
	return p.cfg.State.DecideSecret(nil, prefix, secret.Read).Guarded
}

// widerAllowances returns the other policies that allow the capabilities wherever x applies.
func (p *plan) widerAllowances(x *secret.Policy, related []*secret.Policy, can []secret.Capability) (keys []string) {
	for _, o := range related {
		if !o.Deny && o.Key() != x.Key() && spans(o, x.Prefix, x.ID, can...) && (o.Guarded || !x.Guarded) {
			keys = append(keys, o.Key())
		}
	}
	return keys
}

func (p *plan) endAllowance(old, n *secret.Policy, dropped []secret.Capability) {
	p.lose("this policy no longer allows %s to %s %s", old.ID, Some(dropped), old.Prefix)
	// If the policy also gains a capability or becomes a denial, its author probably meant to add to it.
	unnamed := without(dropped, denied(n))
	if n != nil && len(unnamed) > 0 && (n.Deny || len(without(n.Can, old.Can)) > 0) {
		p.warn(LocksOut, warning.ListReplaced, "this replaces the existing policy for this prefix and ID, which also "+
			"allowed %s",
			Some(unnamed))
	}
	if n == nil || !n.Deny {
		related, _ := p.policiesOverlapping(old.Prefix, old.ID)
		p.warnOf(NoEffect, warning.AccessRemains, "this change removes no access, because these policies allow the "+
			"same: %s",
			p.widerAllowances(old, related, dropped))
	}
}

// liftDenial finds the allowances that a denial held back, and that no other denial holds back.
func (p *plan) liftDenial(old, n *secret.Policy, lifted []secret.Capability) {
	switch {
	case n != nil && n.Deny:
		// An owner that shortens the list in its own file asks for that. Anybody else may not know of the first deny.
		ownEdit := p.whole && old.ManagedBy != "" && old.ManagedBy == n.ManagedBy
		p.WarnOrRefuse(!ownEdit, warning.DenyLifted, "this replaces the deny policy for this prefix and ID, so %s is "+
			"no longer denied. To keep denying that, add it to the capabilities", Some(lifted))
	case n != nil:
		p.Refuse(warning.DenyLifted, "this policy replaces a deny policy, so %s is no longer denied. If the deny "+
			"should go, first delete it with \"countersign secret policy delete PREFIX --id PATTERN\"", Some(lifted))
	}
	related, complete := p.policiesOverlapping(old.Prefix, old.ID)
	denials := slices.DeleteFunc(slices.Clone(related), func(o *secret.Policy) bool { return !o.Deny })
	var opened []string
	for _, allow := range related {
		prefix, id := old.Prefix, narrower(old.ID, allow.ID)
		if secret.Covers(prefix, allow.Prefix) {
			prefix = allow.Prefix
		}
		can := slices.DeleteFunc(slices.Clone(lifted), func(c secret.Capability) bool {
			if allow.Deny || !spans(allow, prefix, id, c) {
				return true
			}
			i := slices.IndexFunc(denials, func(d *secret.Policy) bool { return spans(d, prefix, id, c) })
			if i >= 0 && !p.view.PolicyChanged(denials[i]) {
				p.restOn(txn.SecretPolicy, denials[i].Key(), denials[i].Revision)
			}
			return i >= 0
		})
		if len(can) == 0 || allow == n {
			continue
		}
		if opened = append(opened, allow.Key()); len(opened) <= maxNamed {
			p.gain("%s may %s %s by the policy %s", id, Some(can), prefix, allow.Key())
		}
	}
	p.warnOf(Widens, warning.DenyLifted, "this change lifts a deny, so these policies now allow access that was "+
		"denied: %s", opened)
	if len(opened) == 0 && !complete {
		p.warn(Widens, warning.DenyLifted,
			"this change lifts a deny that overlaps more than %d policies, some of which may now allow access that "+
				"was denied",
			maxCompared)
	}
}

// endGuard judges the end of a policy's guard. refuseDroppedLimits refuses it if a replacement leaves the guard out.
func (p *plan) endGuard(old, n *secret.Policy) {
	related, _ := p.policiesOverlapping(old.Prefix, anybody)
	for _, o := range related {
		if o.Guarded && secret.Covers(o.Prefix, old.Prefix) &&
			(o.Prefix != secret.Root || !secret.Reserved(old.Prefix)) {
			if !p.view.PolicyChanged(o) {
				p.restOn(txn.SecretPolicy, o.Key(), o.Revision)
			}
			return
		}
	}
	p.gain("operators can access %s, and policies that are not guarded apply there", old.Prefix)

	// Whoever deletes a guarded policy usually wants to take its access away, and not to give operators the secrets.
	names, more, err := p.cfg.State.SecretNames(old.Prefix, "", maxCompared)
	exposes := err != nil || more != "" || slices.ContainsFunc(names, func(name string) bool {
		return (old.Prefix != secret.Root || !secret.Reserved(name)) && !p.staysGuarded(name)
	})
	p.WarnOrRefuse(exposes && n == nil, warning.GuardRemoved, "no guarded policy covers %s any more, so operators can "+
		"read its secrets, and policies that are not guarded apply to them. To take the access away and keep the "+
		"guard, use \"countersign secret policy set PREFIX --id PATTERN --deny --guarded\"", old.Prefix)
}

// staysGuarded reports whether a guard covers a name or a prefix after the changes.
func (p *plan) staysGuarded(name string) bool {
	if p.guards == nil {
		p.guards = secret.NewPolicies(p.view.GuardedSecretPolicies()...)
	}
	return p.guards.Decide(nil, name, secret.Read).Guarded
}

// examinePolicy says where a policy, as it stands, does not do what it seems to.
func (p *plan) examinePolicy(x *secret.Policy) {
	related, _ := p.policiesOverlapping(x.Prefix, x.ID)
	var beatenBy, beats []string
	bites := false
	for _, o := range related {
		bites = bites || !o.Deny
		switch {
		case o.Deny && !x.Deny && spans(o, x.Prefix, x.ID, x.Can...):
			beatenBy = append(beatenBy, o.Key())
		case x.Deny && !o.Deny && spans(x, o.Prefix, o.ID, o.Can...):
			beats = append(beats, o.Key())
		}
	}
	if x.Deny && x.ID == p.everybody() {
		kind := Caution // it is the way to close one folder
		if x.Prefix == secret.Root {
			kind = LocksOut
		}
		p.warn(kind, warning.DeniesEverybody, "this deny policy for %s applies to every workload, and a deny "+
			"overrides every allow. Admins are not subject to policies. To delete the policy, run: `countersign "+
			"secret policy delete --id %s -- %s`", x.Prefix, shellword.Quote(string(x.ID)), shellword.Quote(x.Prefix))
	}
	p.warnOf(Caution, warning.DenyOverrides, "this deny policy completely overrides these allow policies: %s", beats)
	p.warnOf(Caution, warning.AllowOverridden, "this policy allows nothing, because these deny policies override it: "+
		"%s", beatenBy)
	p.examineGuard(x)
	if !x.Deny && !p.guarded(x.Prefix) {
		p.warnOf(Caution, warning.Redundant, "this policy does not restrict access while these wider policies exist: "+
			"%s",
			p.widerAllowances(x, related, x.Can))
	}
	p.examinePrefix(x)
	p.examinePolicyID(x)
	if x.Deny && !bites {
		nearby, _ := p.policiesOverlapping(x.Prefix, anybody)
		var ids []identity.Pattern
		for _, o := range nearby {
			if !o.Deny {
				ids = append(ids, o.ID)
			}
		}
		p.examineSpelling(x.ID, ids)
	}
}

func (p *plan) isLocal(id identity.Pattern) bool { return p.everybody().Matches(string(id)) }

// ForeignIDReason explains why no policy applies to an ID or a pattern outside the trust domain td.
func ForeignIDReason(id string, td spiffeid.TrustDomain) string {
	return fmt.Sprintf("%s is outside trust domain %s, and federation gives no access to secrets. To share a secret "+
		"with another trust domain, see docs/access/federation.md#share-a-secret-with-another-trust-domain", id, td)
}

func (p *plan) examinePolicyID(x *secret.Policy) {
	td, _, _ := strings.Cut(strings.TrimPrefix(string(x.ID), "spiffe://"), "/")
	if p.isLocal(x.ID) || p.view.Federated(td) == nil {
		p.examineName(x.ID, x.Deny, "no workload has such an ID. A federation would not give it access to secrets "+
			"either (see docs/access/federation.md#share-a-secret-with-another-trust-domain)")
		return
	}
	// Even a deny is only a caution, which does not fail countersign check, because the ID has no access anyway.
	p.warn(Caution, warning.ForeignID, "this policy applies to no workload, because %s",
		ForeignIDReason(string(x.ID), p.cfg.TrustDomain))
}

func (p *plan) examineGuard(x *secret.Policy) {
	if !x.Guarded && (x.Deny || !p.guarded(x.Prefix)) {
		return
	}
	related, _ := p.policiesOverlapping(x.Prefix, anybody)
	var closed []string
	for _, o := range related {
		switch {
		case x.Guarded && !o.Guarded && !o.Deny:
			closed = append(closed, o.Key())
		case !x.Guarded && o.Guarded && secret.Covers(o.Prefix, x.Prefix):
			p.warn(Caution, warning.AllowOverridden,
				"this policy allows nothing, because a guarded policy covers %s, and only guarded policies can allow "+
					"access there",
				x.Prefix)
		}
	}
	p.warnOf(Caution, warning.DenyOverrides, "these policies are not guarded, so they allow nothing where this "+
		"guarded policy applies: %s",
		closed)
}

// holds reports whether a secret, database or key exists under a prefix.
func (p *plan) holds(prefix string) bool {
	names, _, _ := p.cfg.State.SecretNames(prefix, "", 1) // a member that cannot read them says so elsewhere
	return len(names) > 0
}

// examinePrefix finds a policy that covers nothing, although something similar exists.
func (p *plan) examinePrefix(x *secret.Policy) {
	kind := Caution
	if x.Deny {
		kind = NoEffect
	}
	aboutKeys := len(without([]secret.Capability{secret.Read, secret.Write, secret.List}, x.Can)) == 3
	if aboutKeys && x.Prefix != secret.Root && !strings.HasPrefix(x.Prefix, secret.TransitPrefix) {
		p.warn(kind, warning.DeniesNothing, "this policy denies nothing, because %s applies only to transit keys, "+
			"which are below %s",
			Some(x.Can), secret.TransitPrefix)
	}
	if x.Prefix == secret.Root || p.holds(x.Prefix) {
		return
	}
	name, folder := strings.CutSuffix(x.Prefix, "/")
	lower := strings.ToLower(x.Prefix)
	switch {
	case !folder && (p.holds(name+"/") || secret.Reserved(name+"/") && !secret.Reserved(name) || p.namedBelow(x)):
		p.warn(kind, warning.Misspelled,
			"%s matches one exact name, and no secret has that name. To match the names below it, write %[1]s/", name)
	case folder && p.holds(name):
		p.warn(kind, warning.Misspelled,
			"%s matches only the names below it, and there are none. To match the secret itself, write %s",
			x.Prefix, name)
	case lower != x.Prefix && p.holds(lower):
		p.warn(kind, warning.Misspelled, "%s matches no secret, and names are case-sensitive. Did you mean %s?",
			x.Prefix,
			lower)
	case x.Deny && p.holds(secret.Root):
		p.warn(Caution, warning.DeniesNothing, "this policy denies nothing yet, because %s matches no secret. To "+
			"list the secrets, run: `countersign secret list`",
			x.Prefix)
	}
}

// namedBelow reports whether a policy for x's workloads treats x's exact name as a folder.
func (p *plan) namedBelow(x *secret.Policy) bool {
	related, _ := p.policiesOverlapping(x.Prefix+"/", x.ID)
	return x.Deny && slices.ContainsFunc(related, func(o *secret.Policy) bool {
		return !o.Deny && strings.HasPrefix(o.Prefix, x.Prefix+"/")
	})
}
