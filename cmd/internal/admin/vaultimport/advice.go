package vaultimport

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
)

// An obstacle says why a service account loses access, and what to do about it. It follows the word "because".
const (
	writePolicy = "write a policy (docs/secrets/secrets.md#allow)"
	keepVault   = "Keep Vault under a second host name for these clients (docs/migrate/from-vault.md#what-cannot-move)"

	onlyReads = "Countersign's port for Vault's clients does not write. Use \"countersign secret put NAME\" instead"

	vaultsOwnAPI = "Countersign does not serve that path. Make the client use only the supported paths " +
		"(docs/secrets/vault-api.md#supported-paths)"
	invalidName = "that name is invalid or reserved in Countersign. Rename the secret in Vault and in its clients"

	widerListing = "a policy for it could show names that Vault does not. If the client lists there, and may see all " +
		"names below it, " + writePolicy
	metadataNeedsRead = "only a workload that may read a secret can see its metadata. If the client needs the " +
		"metadata, and may see the values too, " + writePolicy

	// Vault still serves its clients during the move, and other accounts may share a role or a policy. So no step
	// replaces a wildcard or a template, or adds a policy to a role, which could lock those out or give them more.
	unknownTemplate  = "a rule has a template whose value is unknown. For each account's own path, " + writePolicy
	accountsTemplate = "a rule has a template, which can be filled in only for a known account. " + nameAccounts
	partialWildcard  = "no prefix of IDs stands for these accounts. " + nameAccounts
	nameAccounts     = "Add a copy of the role that names the accounts, and import again"
	namespaceLabels  = "a policy cannot select namespaces by label. Add them to the role's " +
		"bound_service_account_namespaces, and import again"

	entityPolicies = "the policies of its entity or groups in Vault are not imported. Add a role for only this " +
		"account, with those policies and its role's, and import again"
	earlierEntity = "it has several entities in Vault, and the import applies the restrictions of all. Delete those " +
		"that belong to earlier accounts of the same name, and import again"
	lockedEntity = "its entity in Vault needs a second factor, or has a policy that cannot be read. If the account " +
		"should have this access anyway, " + writePolicy
	otherEntity  = "an entity in Vault restricts an account that may be among these. " + nameAccounts
	secondFactor = "its logins need a second factor, which Countersign cannot enforce. If the account's token is " +
		"enough, " + writePolicy

	existingDeny = "an existing deny or guarded policy covers that name. Look for it in \"countersign secret policy " +
		"list\", or choose another prefix with --mount"
	existingPolicy = "another policy with that prefix and ID exists already. Add the capability to that policy"
)

// notLoggedIn narrows a set of accounts.
const notLoggedIn = "except those that have logged in to Vault"

func unreadablePolicy(name string) string {
	return fmt.Sprintf("the policy %s cannot be read. Correct it in Vault, and import again", name)
}

func ruleCondition(condition string) string {
	return fmt.Sprintf("Countersign cannot enforce %s. If the access is safe without it, %s", condition, writePolicy)
}

func roleConditions(role string, conditions []string) string {
	return fmt.Sprintf("%s has %s, which Countersign cannot enforce. If the access is safe without that, %s",
		role, strings.Join(conditions, " and "), writePolicy)
}

func roleAudience(audience string) string {
	return fmt.Sprintf("its role requires the audience %.200q. If tokens for the cluster's other accepted audiences "+
		"may have this access too, add --ignore-audiences", audience)
}

func noCluster(path string) string {
	return fmt.Sprintf("its auth mount has no Kubernetes cluster. Add %s", authFlag(path))
}

func authFlag(path string) string { return "--auth " + shellword.Quote(path) + "=CLUSTER" }

func noOwnID(problem string) string {
	return problem + ". Give these pods an ID that no other workload can get (docs/migrate/import.md#vaults-policies)" +
		", and import again"
}

// engineStep says what to do with the clients of a secrets engine that is left out.
func engineStep(path string, e engine) string {
	switch {
	case e.versioned():
		return fmt.Sprintf("To import it, add --mount %s=PREFIX/", shellword.Quote(path))
	case e.Type == "kv" || e.Type == "generic":
		return "Upgrade the mount, its policies and its clients to version 2, and import again"
	case e.Type == "pki":
		return "Give its clients SVIDs, or certificates by ACME (docs/identities/acme.md)"
	case e.Type == "database":
		return "Set up database logins (docs/databases/database-logins.md)"
	case e.Type == "transit":
		return "Decrypt its ciphertexts with Vault, and encrypt them with a new key (docs/secrets/transit.md)"
	}
	return keepVault
}

// methodStep says what to do with the clients of an auth method other than Kubernetes.
func methodStep(e engine) string {
	switch e.Type {
	case "approle":
		return "Give each of its machines a Countersign agent, and let Vault Agent log in with the SVID " +
			"(docs/migrate/from-approle.md)"
	case "jwt", "oidc":
		return "For the roles of CI jobs, register the CI system, create entries and policies for the jobs, and add " +
			"the provider to vault_api.providers (docs/identities/ci-jobs.md). For pods, add the role's audience to " +
			"vault_api.kube_audiences, and " + writePolicy + ". People need a second host name for Vault"
	}
	return keepVault
}

// maxShown is how many paths one line names.
const maxShown = 5

// reportLosses writes a line for each obstacle of a service account. Accounts that lose the same share their line.
// The export does not name the clients of other auth methods, so each of those methods gets a line.
func (t *translation) reportLosses() {
	type cause struct {
		holder
		why string
	}
	lost := map[cause][]string{}
	for _, l := range t.losses {
		lost[cause{l.holder, l.why}] = append(lost[cause{l.holder, l.why}], l.what)
	}

	type line struct{ where, what, why string }
	accounts, shown := map[line]map[account]bool{}, map[line]string{}
	for c, what := range lost {
		slices.Sort(what)
		what = slices.Compact(what)

		l := line{c.where(), strings.Join(what, ", "), c.why}
		if accounts[l] == nil {
			accounts[l], shown[l] = map[account]bool{}, strings.Join(what[:min(len(what), maxShown)], ", ")
			if len(what) > maxShown {
				shown[l] += fmt.Sprintf(" and %d more", len(what)-maxShown)
			}
		}
		accounts[l][c.account] = true
	}

	type sortable struct{ names, text string }
	lines := map[sortable]bool{}
	for l, set := range accounts {
		names, kind := namesOf(set), "service accounts"
		if !strings.Contains(names[0], anyName) {
			kind = prose.Plural(len(names), "service account", kind)
		}
		list := strings.Join(names, ", ")
		text := fmt.Sprintf("%s %s (%s): %s, because %s", kind, list, l.where, shown[l], l.why)
		lines[sortable{list, text}] = true
	}
	for _, l := range slices.SortedFunc(maps.Keys(lines), func(a, b sortable) int {
		return cmp.Or(strings.Compare(a.names, b.names), strings.Compare(a.text, b.text))
	}) {
		t.report.Lose(l.text)
	}

	for _, m := range t.leftOutMethods {
		t.report.Lose(fmt.Sprintf("every client of %s: all that it is allowed, because %s", m.path, m.obstacle))
	}
}

func (h holder) where() string {
	where := "cluster " + h.cluster
	if h.cluster == "" {
		where = "auth/" + h.method.path
	}
	return strings.TrimSuffix(where+", "+h.except, ", ")
}

// namesOf returns the sorted names of the accounts, without those that a wildcard among them includes.
func namesOf(accounts map[account]bool) (names []string) {
	for a := range accounts {
		namespace, all := account{a.cluster, a.namespace, anyName}, account{a.cluster, anyName, anyName}
		included := (a != all && accounts[all]) || (a != namespace && accounts[namespace])
		if !included {
			names = append(names, a.String())
		}
	}
	slices.Sort(names)
	return names
}
