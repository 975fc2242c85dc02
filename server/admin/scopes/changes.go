package scopes

import (
	"cmp"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
)

// seesChange reports whether an event has changed a record that the scopes' lists show, or showed before it. It asks
// the functions that filter those lists. write.Path.Describe supplies the details about the old record.
func seesChange(set scope.Set, e *adminv1.Event) bool {
	if e.Outcome != string(audit.OK) || len(e.Subjects) == 0 {
		return false
	}
	d := e.Details
	switch e.Action {
	case "admin.create_entry", "admin.update_entry", "admin.delete_entry":
		sees := func(id, selectors string) bool { // without its selectors, a template could be any team's
			return selectors != "" && set.SeesEntry(id, texts[identity.Selector](strings.Fields(selectors)))
		}
		id, _ := firstPatterns(e.Subjects)
		return sees(id, d["selectors"]) || sees(d["old_id"], d["old_selectors"])
	case "admin.create_intention", "admin.update_intention", "admin.delete_intention":
		from, to := firstPatterns(e.Subjects)
		return set.SeesRule(from, cmp.Or(d["to"], to, from)) || set.SeesRule("", d["old_to"])
	case "admin.set_secret_policy", "admin.delete_secret_policy":
		id, _ := firstPatterns(e.Subjects)
		return set.SeesPolicy(e.Subjects[0], id)
	case "admin.update_acme_account", "admin.delete_acme_account":
		return set.HasID(d["old_id"])
	case "admin.put_role_binding", "admin.delete_role_binding":
		return seesRole(set, d["role"]) || seesRole(set, d["old_role"])
	case "admin.add_kube_cluster", "admin.delete_kube_cluster":
		return set.SeesCluster(e.Subjects[0])
	case "admin.create_federation", "admin.update_federation", "admin.delete_federation":
		return len(set) > 0
	}
	return false
}

// firstPatterns returns the first two subjects that are SPIFFE IDs, templates or patterns. No subject is repeated.
func firstPatterns(subjects []string) (first, second string) {
	found := slices.DeleteFunc(slices.Clone(subjects), func(s string) bool {
		return s != "*" && !strings.HasPrefix(s, "spiffe://")
	})
	found = append(found, "", "")
	return found[0], found[1]
}
