package vaultimport

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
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

// expect records what a role's rules give the holder in Vault, together with the rules of its entity.
func (t *translation) expect(h holder, rules []rule, obstacle string) {
	var own []restriction
	for _, other := range h.method.restricted.overlapping(h.enclosing()) {
		if h.isSingle() && other.account == h.account {
			own = append(own, other)
		} else {
			obstacle = cmp.Or(obstacle, otherEntity)
		}
	}
	if len(own) == 0 {
		t.expectToken(h, rules, obstacle)
		return
	}

	// An account that was deleted and created again has several entities. The import applies the restrictions of all,
	// but Vault only those of the current one, which the export does not show.
	entities := len(h.method.known.overlapping(h.account))
	if entities > 1 {
		obstacle = cmp.Or(obstacle, earlierEntity)
	}
	if entities > len(own) {
		t.expectToken(h, rules, obstacle)
	}
	for _, e := range own {
		if !e.disabled {
			t.expectToken(h, slices.Concat(rules, e.rules), cmp.Or(obstacle, e.obstacle))
		}
	}
}

// expectToken records what a token with these rules may do in Vault.
func (t *translation) expectToken(h holder, rules []rule, obstacle string) {
	denied := map[string]bool{}
	for _, r := range rules {
		denied[r.path] = denied[r.path] || slices.Contains(r.capabilities, "deny")
	}

	var known []rule
	for _, written := range rules {
		r := written.filledIn(h.method.accessor, h.enclosing())
		if !denied[written.path] && written.needsImport() && len(written.capabilities) > 0 && h.method.canFill(r) {
			t.expectRule(h, written, r.hasTemplate())
		}

		switch {
		case !t.reachesMount(r, ""):
		case r.hasTemplate():
			obstacle = cmp.Or(obstacle, unknownTemplate)
		case r.condition != "": // the import counts it as a deny, but Vault allows the requests that meet it
			obstacle, r.condition = cmp.Or(obstacle, ruleCondition(r.condition)), ""
			known = append(known, r)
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

var aliasTemplate = regexp.MustCompile(`\{\{\s*identity\.entity\.aliases\.([\w-]+)\.`)

// canFill reports whether Vault might fill in the rule's templates for a login at this method. It ignores any other
// rule, such as those for the other Kubernetes clusters in a policy that they share.
func (m *method) canFill(r rule) bool {
	return !slices.ContainsFunc(aliasTemplate.FindAllStringSubmatch(r.path, -1), func(match []string) bool {
		return match[1] != m.accessor && !m.linked[match[1]]
	})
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
	login := strings.HasPrefix(path, "auth/") && strings.HasSuffix(path, "/login")
	return login || strings.HasPrefix(path, "sys/leases/") || strings.HasPrefix(path, "sys/internal/ui/mounts")
}

func (t *translation) lose(h holder, what, why string) {
	t.losses = append(t.losses, loss{h, what, why})
}

// compare adds a loss for each expectation that the policies do not meet once the imported ones are applied. The
// restrictions are the denies and guarded policies among them.
func (t *translation) compare(policies *secret.Policies, restrictions []*secret.Policy) {
	partly := map[allowance]bool{} // the directories below which the import allows something
	for a := range t.allowed {
		for a.prefix = parentOf(a.prefix); a.prefix != ""; a.prefix = parentOf(a.prefix) {
			partly[a] = true
		}
	}

	for _, e := range t.expectations {
		ids := t.identities.all(e.enclosing())
		check := func(action string, can secret.Capability, prefixes []string, obstacle string) {
			for _, prefix := range prefixes {
				whole, part := action+" on "+t.pathInVault(prefix), action+" on parts of "+t.pathInVault(prefix)
				id, d := firstDenied(policies, ids, prefix, can)
				hasPart := func(id identity.Pattern) bool { return partly[allowance{prefix, id, can}] }

				switch {
				case d.Allowed && deniedWithin(policies, restrictions, ids, prefix, can):
					t.lose(e.holder, part, existingDeny)
				case d.Allowed:
				case slices.ContainsFunc(identity.PatternsOf(id), hasPart):
					t.lose(e.holder, part, cmp.Or(obstacleIn(d), obstacle))
				default:
					t.lose(e.holder, whole, cmp.Or(obstacleIn(d), obstacle))
				}
			}
		}
		check("read", secret.Read, e.read, cmp.Or(e.obstacle, existingPolicy))
		check("list", secret.List, e.list, cmp.Or(e.obstacle, existingPolicy))
		check("read of metadata", secret.Read, e.onlyMetadata, metadataNeedsRead)

		for _, directory := range e.unlisted {
			if _, d := firstDenied(policies, ids, cmp.Or(t.nameOf(directory), secret.Root), secret.List); !d.Allowed {
				t.lose(e.holder, "list on "+directory, cmp.Or(obstacleIn(d), widerListing))
			}
		}
	}
}

// deniedWithin reports whether a restriction takes the capability from only some names below the prefix, or from only
// some of the IDs that a pattern matches. A decision about the whole prefix and pattern shows neither.
func deniedWithin(
	policies *secret.Policies, restrictions []*secret.Policy, ids []identity.Pattern, prefix string,
	can secret.Capability,
) bool {
	for _, p := range restrictions {
		name := prefix
		if includes(prefix, p.Prefix) {
			name = p.Prefix
		} else if !includes(p.Prefix, prefix) {
			continue
		}

		affected := slices.Clone(ids)
		if slices.ContainsFunc(ids, func(id identity.Pattern) bool { return id.Matches(string(p.ID)) }) {
			affected = append(affected, p.ID)
		}
		if _, d := firstDenied(policies, affected, name, can); !d.Allowed {
			return true
		}
	}
	return false
}

// includes reports whether a policy on the prefix applies to a name, or to another prefix.
func includes(prefix, name string) bool {
	below := strings.HasSuffix(prefix, "/") && strings.HasPrefix(name, prefix)
	return below || prefix == name || prefix == secret.Root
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
