package vaultimport

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secret"
)

// This file finds the service accounts that lose access. It decides nothing about the result. It records what Vault
// gives each account, and at the end asks the finished policies, because another role or an existing policy may give
// the account what one role could not. advice.go has the words.

// holder is a service account, or a set of them, at one of Vault's auth methods.
type holder struct {
	method *method
	account
	except string // which accounts of the set are meant, if not all
}

// expectation is what one of Vault's roles lets a holder read and list in the imported mounts.
type expectation struct {
	holder
	*access
	obstacle string // why the import could not give all of it, and the next step; empty if none is known
}

// loss is something that a holder can do in Vault, and cannot do after the move.
type loss struct {
	holder
	what, why string
}

// expectMethod records the access of all roles of an auth method that is left out. The import does not need these
// roles, so it is no error if the export lacks them.
func (t *translation) expectMethod(m *method, obstacle string) {
	x := &export{answers: t.export.answers}
	for _, name := range x.names("auth/" + m.path + "role/") {
		path := "auth/" + m.path + "role/" + name
		t.expectRole(m, path, answer[role](x, path), obstacle)
	}
}

// expectRole records the access of a role that is left out.
func (t *translation) expectRole(m *method, path string, r role, obstacle string) {
	var rules []rule
	var unreadable []string
	for _, name := range r.policies() {
		if p := t.policies[policyKey(name)]; p != nil && p.err != nil {
			unreadable = append(unreadable, name)
		} else if p != nil {
			rules = append(rules, p.rules...)
		}
	}

	for _, h := range r.holders(m) {
		if len(unreadable) > 0 {
			t.lose(h, "all that "+path+" allows", unreadablePolicy(unreadable[0]))
		} else {
			t.expect(h, rules, obstacle)
		}
	}
}

// holders returns the sets of accounts that a role admits, and the known accounts in them.
func (r role) holders(m *method) (holders []holder) {
	for _, namespace := range r.Namespaces {
		for _, name := range r.Names {
			bound := account{m.cluster, namespace, name}
			holders = append(holders, holder{method: m, account: bound})
			for _, a := range m.knownIn(bound) {
				holders = append(holders, holder{method: m, account: a})
			}
		}
	}
	return append(holders, r.selected(m)...)
}

// selected returns the accounts that a role admits by the labels of their namespace.
func (r role) selected(m *method) (holders []holder) {
	if r.Selector == "" {
		return nil
	}
	for _, name := range r.Names {
		holders = append(holders, holder{m, account{m.cluster, anyName, name}, "in namespaces selected by label"})
	}
	return holders
}

// expect records what a role's rules give the holder in Vault.
func (t *translation) expect(h holder, rules []rule, obstacle string) {
	single := h.isSingle()
	for _, other := range h.method.restricted.overlapping(h.enclosing()) {
		switch {
		case !single || other.account != h.account:
			obstacle = cmp.Or(obstacle, otherEntity)
		case other.disabled:
			return // Vault gives it nothing either
		default:
			rules, obstacle = slices.Concat(rules, other.rules), cmp.Or(obstacle, other.obstacle)
		}
	}

	denied := map[string]bool{}
	for _, r := range rules {
		denied[r.path] = denied[r.path] || slices.Contains(r.capabilities, "deny")
	}

	var known []rule
	for _, written := range rules {
		r := written.filledIn(h.method.accessor, h.enclosing())
		if !denied[written.path] && written.needsImport() && len(written.capabilities) > 0 {
			t.expectRule(h, written, r.hasTemplate())
		}

		switch {
		case !t.reachesMount(r, ""):
		case r.hasTemplate():
			obstacle = cmp.Or(obstacle, unknownTemplate)
		default:
			known = append(known, r)
		}
	}

	wanted := t.accessOf(known, nil)
	for _, path := range wanted.unnamed {
		t.lose(h, "read on "+path, invalidName)
	}
	t.expectations = append(t.expectations, expectation{h, wanted, obstacle})
}

// expectRule records what a rule allows that no import can give, whatever else the holder has.
func (t *translation) expectRule(h holder, r rule, template bool) {
	on := func(capabilities []string) string {
		return fmt.Sprintf("%s on %s", strings.Join(capabilities, "/"), r.path)
	}

	if builtIn(r.path) && !servedByPort(r.path) {
		t.lose(h, on(r.capabilities), vaultsOwnAPI)
	}
	for _, e := range t.leftOutEngines {
		if r.pattern().reaches(e.path) {
			t.lose(h, on(r.capabilities), e.obstacle)
		}
	}

	writes := r.writes()
	switch {
	case !t.reachesMount(r, ""):
	case r.condition != "":
		t.lose(h, on(r.capabilities), ruleCondition(r.condition))
	case template && !h.isSingle() && !r.filledIn(h.method.accessor, account{}).hasTemplate():
		h.except = cmp.Or(h.except, notLoggedIn)
		t.lose(h, on(r.capabilities), accountsTemplate)
	case template:
		t.lose(h, on(r.capabilities), unknownTemplate)
	case len(writes) > 0:
		t.lose(h, on(writes), onlyReads)
	}
}

// servedByPort reports whether one of Vault's own paths works at our port without a policy.
func servedByPort(path string) bool {
	return strings.HasPrefix(path, "sys/leases/") || strings.HasPrefix(path, "sys/internal/ui/mounts")
}

func (t *translation) lose(h holder, what, why string) {
	t.losses = append(t.losses, loss{h, what, why})
}

// compare adds a loss for each expectation that the policies do not meet once the imported ones are applied.
func (t *translation) compare(policies *secret.Policies) {
	partly := map[allowance]bool{} // the directories below which the import allows something
	for a := range t.allowed {
		for a.prefix = parentOf(a.prefix); a.prefix != ""; a.prefix = parentOf(a.prefix) {
			partly[a] = true
		}
	}

	for _, e := range t.expectations {
		ids := t.identities.all(e.enclosing())
		for can, prefixes := range map[secret.Capability][]string{secret.Read: e.read, secret.List: e.list} {
			for _, prefix := range prefixes {
				id, d := firstDenied(policies, ids, prefix, can)
				if d.Allowed {
					continue
				}

				what := t.pathInVault(prefix)
				if slices.ContainsFunc(identity.PatternsOf(id), func(id identity.Pattern) bool {
					return partly[allowance{prefix, id, can}]
				}) {
					what = "parts of " + what
				}
				why := cmp.Or(obstacleIn(d), e.obstacle, existingPolicy)
				t.lose(e.holder, fmt.Sprintf("%s on %s", can, what), why)
			}
		}

		for _, directory := range e.unlisted {
			if _, d := firstDenied(policies, ids, cmp.Or(t.nameOf(directory), secret.Root), secret.List); !d.Allowed {
				t.lose(e.holder, "list on "+directory, cmp.Or(obstacleIn(d), widerListing))
			}
		}
	}
}

// firstDenied returns an ID that lacks the capability, and the decision. That allows only if there are IDs and all of
// them have the capability, because each pod of an account may have another one.
func firstDenied(
	policies *secret.Policies, ids []identity.Pattern, name string, can secret.Capability,
) (_ string, d secret.Decision) {
	for _, id := range ids {
		if d = policies.Decide([]string{string(id)}, name, can); !d.Allowed {
			return string(id), d
		}
	}
	return "", d
}

// obstacleIn returns the obstacle if an existing policy caused a denial, and nothing if only an allowance is missing.
func obstacleIn(denial secret.Decision) string {
	if denial.Guarded || denial.Policy != nil {
		return existingDeny
	}
	return ""
}

// pathInVault returns the path, as "vault kv get" takes it, of a name or prefix in one of the imported mounts.
func (t *translation) pathInVault(name string) string {
	m := t.mounts[slices.IndexFunc(t.mounts, func(m *mount) bool { return strings.HasPrefix(name, m.prefix) })]
	return m.path + strings.TrimPrefix(name, m.prefix)
}

// nameOf is the inverse of pathInVault.
func (t *translation) nameOf(path string) string {
	m := t.mounts[slices.IndexFunc(t.mounts, func(m *mount) bool { return strings.HasPrefix(path, m.path) })]
	return m.prefix + strings.TrimPrefix(path, m.path)
}
