package vaultimport

import (
	"cmp"
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"

	"countersign.io/countersign/secrets/secret"
)

// role is a role of Vault's Kubernetes auth method.
type role struct {
	Names           []string `json:"bound_service_account_names"`
	Namespaces      []string `json:"bound_service_account_namespaces"`
	Selector        string   `json:"bound_service_account_namespace_selector"`
	Audience        string   `json:"audience"`
	Policies        []string `json:"token_policies"`
	NoDefaultPolicy bool     `json:"token_no_default_policy"`
}

// policies returns the names of the policies that the role's tokens have.
func (r role) policies() []string {
	if r.NoDefaultPolicy {
		return r.Policies
	}
	return append(slices.Clip(r.Policies), "default")
}

// knownFields are the fields of a role that addRole examines, or that do not restrict who may read what. Any other
// field with a value is a condition that we cannot enforce, such as token_bound_cidrs.
var knownFields = []string{
	"bound_service_account_names", "bound_service_account_namespaces", "bound_service_account_namespace_selector",
	"audience", "token_policies", "policies", "token_no_default_policy", "alias_name_source", "alias_metadata",
	"token_type", "token_ttl", "ttl", "token_max_ttl", "max_ttl", "token_explicit_max_ttl", "token_period", "period",
}

func conditionsOf(fields map[string]any) (conditions []string) {
	for name, value := range sorted(fields) {
		unset := slices.Contains([]string{"", "0", "false", "[]", "map[]", "<nil>"}, fmt.Sprint(value))
		if !unset && !slices.Contains(knownFields, name) {
			conditions = append(conditions, name)
		}
	}
	return conditions
}

// method is a Kubernetes auth method.
type method struct {
	path, accessor string
	cluster        string             // empty if no flag names it
	known          byAccount[account] // the accounts that have logged in
	restricted     byAccount[restriction]
	linked         map[string]bool // the accessors of all auth methods at which their entities have an alias
}

// restriction has the rules that Vault adds to an account's tokens because of its entity.
type restriction struct {
	account
	rules    []rule
	disabled bool
	obstacle string
}

var kubeName = regexp.MustCompile(`^[a-z0-9][a-z0-9.-]*$`)

func (t *translation) addMethod(path, cluster string, e engine) {
	m := &method{path: path, cluster: cluster, accessor: e.Accessor, linked: map[string]bool{}}
	for name, mfa := range sorted(t.enforcements) {
		if slices.Contains(mfa.Accessors, e.Accessor) || slices.Contains(mfa.Types, e.Type) {
			t.report.Leave("auth/"+path, "its logins need a second factor (enforcement %s)", name)
			t.expectMethod(m, secondFactor)
			return
		}
	}

	for id, client := range sorted(t.entities) {
		for _, alias := range client.Aliases {
			if alias.Accessor != m.accessor {
				continue
			}
			for _, other := range client.Aliases {
				m.linked[other.Accessor] = true
			}

			namespace, name, _ := strings.Cut(alias.Name, "/")
			a := account{
				cluster, cmp.Or(alias.Metadata["service_account_namespace"], namespace),
				cmp.Or(alias.Metadata["service_account_name"], name),
			}
			if a.isSingle() {
				m.known.add(a, a)
			} else { // an admin has created the alias from a UID, which could be any account's
				a.namespace, a.name = anyName, anyName
			}
			if rules, obstacle := t.entityRules(id, a); len(rules) > 0 {
				m.restricted.add(a, restriction{a, rules, client.Disabled, obstacle})
			}
		}
	}

	for _, name := range t.export.names("auth/" + path + "role/") {
		t.addRole(m, "auth/"+path+"role/"+name)
	}
}

// entityRules returns the rules of an entity and its groups. They are used only to take access away, because the
// entity may be that of an earlier service account with the same name.
func (t *translation) entityRules(id string, a account) (_ []rule, obstacle string) {
	client, subject := t.entities[id], fmt.Sprintf("entity %s of the service account %s", id, a)
	names := slices.Clone(client.Policies)
	for _, id := range client.GroupIDs {
		names = append(names, answer[group](t.export, "identity/group/id/"+id).Policies...)
	}

	locked := client.Disabled
	for _, mfa := range t.enforcements {
		inGroup := slices.ContainsFunc(mfa.Groups, func(g string) bool { return slices.Contains(client.GroupIDs, g) })
		locked = locked || inGroup || slices.Contains(mfa.Entities, id)
	}

	rules, readable := t.rulesOf(subject, names)
	if locked {
		t.report.Leave(subject, "it is disabled or needs a second factor, so no policy may include that account")
	}
	if locked || !readable {
		return []rule{{path: "*"}}, lockedEntity
	}
	if len(rules) > 0 {
		t.report.Leave(subject, "what its policies (%s) allow, and whatever they might deny. Add a role for only "+
			"that account, with those policies and its role's", strings.Join(names, ", "))
	}
	return rules, entityPolicies
}

// rulesOf fails if one of the policies cannot be read, because that policy may have a deny.
func (t *translation) rulesOf(subject string, names []string) (rules []rule, ok bool) {
	for _, name := range names {
		switch p := t.policies[policyKey(name)]; {
		case p == nil:
			t.report.Note(subject, fmt.Sprintf("Vault has no ACL policy %.100q, so that name allows nothing", name))
		case p.err != nil:
			t.report.Leave(subject, "its policy %s cannot be read: %v", name, p.err)
			return nil, false
		default:
			rules, p.used = append(rules, p.rules...), true
		}
	}
	return rules, true
}

func policyKey(name string) string { return strings.ToLower(strings.TrimSpace(name)) }

func (t *translation) addRole(m *method, path string) {
	r := answer[role](t.export, path)
	if len(r.Names) == 0 || (len(r.Namespaces) == 0 && r.Selector == "") {
		t.export.fail(path, "not a role with service accounts")
	}
	if conditions := conditionsOf(answer[map[string]any](t.export, path)); len(conditions) > 0 {
		t.report.Leave(path, "Countersign cannot enforce %s", strings.Join(conditions, ", "))
		t.expectRole(m, path, r, roleConditions(path, conditions))
		return
	}
	if r.Audience != "" && !t.ignoreAudiences {
		t.report.Leave(path, "it requires the audience %.200q, but a policy applies to tokens for every audience that "+
			"Countersign accepts from the Kubernetes cluster %s. If that is safe for your roles, add "+
			"--ignore-audiences", r.Audience, m.cluster)
		t.expectRole(m, path, r, roleAudience(r.Audience))
		return
	}

	rules, ok := t.rulesOf(path, r.policies())
	if !ok {
		t.expectRole(m, path, r, "")
		return
	}

	if r.Selector != "" { // Vault admits the named namespaces whatever their labels are
		t.report.Leave(path, "the namespaces that it selects by label. Add them to bound_service_account_namespaces")
	}
	for _, h := range r.selected(m) {
		t.expect(h, rules, namespaceLabels)
	}
	if r.Audience != "" {
		t.report.Note(path, fmt.Sprintf("vault_api must accept the audience %.200q for the Kubernetes cluster %s. The "+
			"policies also apply to tokens for that cluster's other accepted audiences", r.Audience, m.cluster))
	}

	for _, namespace := range r.Namespaces {
		for _, name := range r.Names {
			t.addBinding(m, path, account{m.cluster, namespace, name}, rules)
		}
	}
}

// addBinding translates a role for one of its namespaces and names, both of which may have wildcards.
func (t *translation) addBinding(m *method, subject string, bound account, rules []rule) {
	wholeNamespaces := bound.name == anyName && (bound.namespace == anyName || kubeName.MatchString(bound.namespace))
	switch {
	case bound.isSingle():
		t.addAccount(m, subject, bound, rules)
		return
	case wholeNamespaces:
		t.addAccount(m, subject, bound, rules)
	default:
		t.report.Leave(subject, "the service accounts %s, except those that have logged in to Vault, because no "+
			"prefix of IDs stands for them", bound)
		t.expect(holder{m, bound, notLoggedIn}, rules, partialWildcard)
	}

	// A single account can get more than its whole set, for example by a template.
	for _, a := range m.knownIn(bound) {
		t.addAccount(m, subject, a, rules)
	}
}

// knownIn returns the accounts that have logged in, and that a role's namespace and name match.
func (m *method) knownIn(bound account) []account {
	return m.known.search(bound, func(a account) bool {
		return matchesGlob(bound.namespace, a.namespace) && matchesGlob(bound.name, a.name)
	})
}

// matchesGlob knows only the wildcard "*", as Vault's roles do.
func matchesGlob(glob, name string) bool {
	matched, _ := path.Match(glob, name) // a malformed pattern matches nothing
	return matched && !strings.ContainsAny(glob, `?[\`)
}

func (t *translation) addAccount(m *method, subject string, a account, all []rule) {
	var rules, uncertain []rule
	for _, r := range all {
		r = r.filledIn(m.accessor, a)
		switch {
		case !t.reachesMount(r, ""):
		case r.hasTemplate():
			uncertain = append(uncertain, r)
			t.report.Leave(subject, "for the service account %s, what the rule for %q allows and whatever it might "+
				"deny, because the value of its template is unknown", a, r.path)
		default:
			rules = append(rules, r)
		}
	}
	for _, other := range m.restricted.overlapping(a) {
		uncertain = append(uncertain, other.rules...)
	}

	granted := t.accessOf(rules, uncertain)
	for _, path := range granted.expanded {
		t.report.Note(subject, fmt.Sprintf("the rule for %q was expanded over the exported names. Later secrets are "+
			"not covered, unless they are below an imported prefix", path))
	}
	for _, directory := range granted.unlisted {
		t.report.Leave(subject, "listing %s, because a policy for it could show names that Vault does not", directory)
	}

	ids, problems := t.identities.of(a)
	obstacle := ""
	for _, problem := range problems {
		obstacle = cmp.Or(obstacle, noOwnID(problem))
		t.report.Leave(subject, "the service account %s, because %s", a, problem)
	}
	for _, id := range ids {
		t.allow(id, secret.Read, granted.read)
		t.allow(id, secret.List, granted.list)
	}
	t.expect(holder{method: m, account: a}, all, obstacle)
}
