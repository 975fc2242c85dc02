package vaultimport

import (
	"slices"
	"strings"

	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secret"
)

// maxAllowances bounds the memory of an expansion. It is far above what can be stored.
const maxAllowances = 20 * secret.MaxPolicies

func (t *translation) allow(id identity.Pattern, can secret.Capability, prefixes []string) {
	for _, prefix := range prefixes {
		if a := (allowance{prefix, id, can}); len(t.allowed) < maxAllowances && !t.implied(a) {
			t.allowed[a] = true
		}
	}
}

// implied reports whether there is an allowance with a wider prefix or ID.
func (t *translation) implied(a allowance) bool {
	ids := identity.PatternsOf(string(a.id))
	for i := range len(a.prefix) {
		if a.prefix[i] != '/' && i < len(a.prefix)-1 {
			continue
		}
		for _, id := range ids {
			if wider := (allowance{a.prefix[:i+1], id, a.can}); wider != a && t.allowed[wider] {
				return true
			}
		}
	}
	return false
}

// result turns the allowances into policies. It omits a policy that would replace an existing one, because that could
// lift a deny or a guard, or take a capability away.
func (t *translation) result(o Options) (policies []*secret.Policy, _ error) {
	existing := new(secret.Policies)
	var restrictions []*secret.Policy
	for _, record := range o.Existing {
		p, ok := record.(*secret.Policy)
		if ok && (o.Owner == "" || p.ManagedBy != o.Owner || p.Deny || p.Guarded) {
			existing.Put(p)
		}
		if ok && (p.Deny || p.Guarded) {
			restrictions = append(restrictions, p)
		}
	}

	wanted := map[string]*secret.Policy{}
	for _, can := range []secret.Capability{secret.Read, secret.List} {
		for a := range t.allowed {
			if a.can != can || t.implied(a) {
				continue
			}
			key := secret.PolicyKey(a.prefix, a.id)
			if wanted[key] == nil {
				wanted[key] = &secret.Policy{Prefix: a.prefix, ID: a.id}
			}
			wanted[key].Can = append(wanted[key].Can, can)
		}
	}

	for key, p := range sorted(wanted) {
		subject, taken := "secret policy "+key, existing.Get(p.Prefix, p.ID) != nil
		if !taken {
			policies = append(policies, p)
		}
		for _, can := range p.Can {
			switch d := existing.Decide([]string{string(p.ID)}, p.Prefix, can); {
			case taken && d.Allowed:
				t.report.Note(subject, "it exists already, so it is not in the output")
			case taken:
				t.report.Leave(subject, "%s, because another policy with this prefix and ID exists already", can)
			case d.Guarded || (d.Policy != nil && !d.Allowed):
				t.report.Leave(subject, "%s has no effect, because of an existing deny or guarded policy", can)
			}
		}
	}

	if len(t.allowed) == maxAllowances || existing.Len()+len(policies) > secret.MaxPolicies {
		return nil, importer.Invalid("the result would exceed the limit of %d secret policies. Replace wildcards and "+
			"exceptions in Vault's policies with rules for whole directories", secret.MaxPolicies)
	}

	for _, p := range policies {
		existing.Put(p)
	}
	t.compare(existing, restrictions)
	t.reportLosses()
	return policies, nil
}

// builtIn reports whether a path belongs to Vault itself, and not to an engine that an admin has enabled.
func builtIn(path string) bool {
	first, _, _ := strings.Cut(path, "/")
	return slices.Contains([]string{"sys", "auth", "identity", "cubbyhole", "agent-registry"}, first)
}

// reportPolicies names what Vault's policies allow beyond reading and listing the imported mounts.
func (t *translation) reportPolicies() {
	var unused []string
	for name, p := range sorted(t.policies) {
		if !p.used {
			if !shipped(name) {
				unused = append(unused, name)
			}
			continue
		}

		for _, r := range p.rules {
			if r.needsImport() {
				t.reportRule("policy "+name, r)
			}
		}
	}

	if len(unused) > 0 {
		t.report.Leave(prose.Plural(len(unused), "policy ", "policies ")+strings.Join(unused, ", "),
			"no imported role has %s", prose.Plural(len(unused), "it", "them"))
	}
}

func (t *translation) reportRule(subject string, r rule) {
	others := r.writes()
	switch {
	case !t.reachesMount(r, ""):
		t.report.Leave(subject, "the rule for %q, which is outside the imported mounts", r.path)
		return
	case r.condition != "":
		t.report.Leave(subject, "the rule for %q, because Countersign cannot enforce %s", r.path, r.condition)
	case len(others) > 0:
		t.report.Leave(subject, "%s on %q, because only read and list are imported", strings.Join(others, ", "), r.path)
	}

	if r.allows("read") && !t.reachesMount(r, "data/") {
		t.report.Note(subject, "read on "+r.path+" is not imported, because that path is outside data/. A workload "+
			"can read the metadata of those secrets that it may read")
	}
}
