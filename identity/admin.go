package identity

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// AdminRole is what an administrator who is not on a member's own machine may do. A higher role includes the lower
// ones; the empty one is none.
type AdminRole string

// The roles, the lowest first.
const (
	AdminReader   AdminRole = "reader"   // reads everything except secrets
	AdminOnCall   AdminRole = "on-call"  // also keeps the cluster running and shuts nodes out; grants nothing
	AdminOperator AdminRole = "operator" // also decides which workloads and nodes have identities
	// also decides whom the trust domain trusts: keys, members, other clusters, admins
	AdminSecurity AdminRole = "security"
)

func (r AdminRole) rank() int {
	switch r {
	case AdminReader:
		return 1
	case AdminOnCall:
		return 2
	case AdminOperator:
		return 3
	case AdminSecurity:
		return 4
	}
	return 0
}

// Includes reports whether the role is at least the needed one. No role includes one that does not exist, or the empty
// one. A role in a scope (see In) includes only roles in the same scope.
func (r AdminRole) Includes(need AdminRole) bool {
	r, scope := r.Split()
	need, neededIn := need.Split()
	return need.rank() > 0 && r.rank() >= need.rank() && (scope == "" || scope == neededIn)
}

// Higher is the higher of two roles. One in a scope counts as none.
func (r AdminRole) Higher(o AdminRole) AdminRole {
	if o.rank() > r.rank() {
		return o
	}
	return r
}

// ParseAdminRole accepts a role by its name.
func ParseAdminRole(s string) (AdminRole, error) {
	if r := AdminRole(s); r.rank() > 0 {
		return r, nil
	}
	return "", fmt.Errorf("%w: unknown role %q. Use %s, %s, %s or %s",
		ErrInvalid, s, AdminReader, AdminOnCall, AdminOperator, AdminSecurity)
}

// Power is the role that the entry gives to holders of its SPIFFE ID; empty for nearly all entries. Admin alone, which
// is older than roles, means the highest. The role of an entry with a scope is limited to that: see AdminRole.In.
func (e *Entry) Power() AdminRole {
	switch {
	case e.AdminRole != "" || e.AdminScope != "":
		return e.AdminRole.In(e.AdminScope)
	case e.Admin:
		return AdminSecurity
	}
	return ""
}

// powerSlack allows for clock skew between the member that issued an SVID and the one that created the entry, and for
// certificates truncating times to seconds.
const powerSlack = 2 * time.Second

// Powerful reports whether the entry grants more than a workload's rights: an admin role, or the right to be a
// downstream cluster.
func (e *Entry) Powerful() bool { return e.Power() != "" || e.Downstream }

// Empowers reports whether the entry's privileges apply to an SVID issued at that time. They do not apply to an SVID
// that predates them: a workload that held the ID while it was unprivileged must not become an admin or get a
// certificate authority just by waiting.
func (e *Entry) Empowers(issued time.Time) bool {
	since := e.PowerSince
	if since.IsZero() {
		since = e.CreatedAt // the entry was always privileged, or a version without this field changed it
	}
	return !issued.Add(powerSlack).Before(since)
}

// Since sets PowerSince for an entry that replaces old at now. If this change grants the privileges, they start at now,
// or later if the entry says so.
func (e *Entry) Since(old *Entry, now time.Time) {
	switch {
	case !e.Powerful():
		e.PowerSince = time.Time{}
	case !e.Begins(old, now):
		e.PowerSince = old.PowerSince
	case e.PowerSince.Before(now):
		e.PowerSince = now
	}
}

// Begins reports whether the entry grants privileges that the entry it replaces (nil: none) did not grant to the same
// ID until now.
func (e *Entry) Begins(old *Entry, now time.Time) bool {
	return e.Powerful() && (old == nil || old.Expired(now) || old.PowerSince.After(now) || !old.givesAsMuchAs(e))
}

// givesAsMuchAs reports whether e grants o's ID all the privileges that o does. A role in another scope is a new one.
func (e *Entry) givesAsMuchAs(o *Entry) bool {
	hasRole := o.Power() == "" || e.Power().Includes(o.Power()) && e.AdminScope == o.AdminScope
	return e.SPIFFEID == o.SPIFFEID && hasRole && (e.Downstream || !o.Downstream)
}

// checkPower refuses entries that would let a caller make itself an admin.
func checkPower(e *Entry, bad func(format string, args ...any)) {
	if e.AdminRole != "" && e.AdminRole.rank() == 0 {
		_, err := ParseAdminRole(string(e.AdminRole))
		bad("%v", err)
		return
	}
	if e.Admin && e.AdminRole != "" && e.AdminRole != AdminSecurity {
		bad("the entry asks for two roles, %s and (through the option \"admin\") %s. Set only one of them",
			e.AdminRole, AdminSecurity)
	}
	if e.Power() == "" {
		return
	}
	if e.AdminScope != "" && e.Downstream {
		bad("a downstream entry cannot be limited to a scope, because a downstream cluster can sign any SPIFFE ID. " +
			"Remove either the scope or the downstream option")
	}
	if t, err := ParseTemplate(e.SPIFFEID); err == nil && len(t.Names()) > 0 {
		bad("SPIFFE ID %q has placeholders, which an admin entry must not have. Use the exact ID of the admin",
			e.SPIFFEID)
	}
}

// Loose explains why the entry's selectors are too broad for a privileged entry, and what to write instead. It returns
// "" if they are not. An operator can create agent tokens for any kube node, and the administrator of any registered
// kube cluster controls every namespace there. Neither must be enough to become an admin or a downstream cluster.
//
// Entries from before level 3 may be loose. They keep applying to the kube clusters and agents of that time, but not to
// later ones.
func (e *Entry) Loose() string {
	if e.NamesProvider() {
		return e.looseProvider()
	}
	pod, kubeAgent, kubeCluster, machines := false, false, false, false
	for _, s := range e.Selectors {
		switch name := s.Name(); name {
		case "k8s:cluster", "agent:id", "agent:x509-cn":
			return ""
		case SelectorTPMKey, SelectorAWSRole, SelectorAWSInstance, SelectorGCPServiceAccount, SelectorGCPInstance,
			SelectorAzureIdentity, SelectorAzureInstance:
			return ""
		case SelectorAgentLabel: // whoever makes a join token chooses its labels
		case "agent:kind":
			if s.Value() == "x509pop" {
				return ""
			}
			kubeAgent = kubeAgent || s.Value() == "kube"
			machines = machines || slices.Contains([]string{"aws", "gcp", "azure", "tpm"}, s.Value())
		case "agent:kube-cluster":
			kubeCluster = true
		default:
			pod = pod || strings.HasPrefix(name, "k8s:")
			machines = machines || s.OfMachine()
		}
	}
	switch {
	case pod:
		return "anyone who can create that namespace in any registered Kubernetes cluster could match the entry. Add " +
			"the selector k8s:cluster:NAME"
	case kubeAgent && kubeCluster:
		return ""
	case kubeAgent:
		return "the administrator of any registered Kubernetes cluster could match the entry. Add the selector " +
			"agent:kube-cluster:NAME"
	case machines:
		return "anyone who can start a machine that joins as an agent could match the entry. Select a machine or a " +
			"cloud role, such as agent:aws-role:..., agent:gcp-instance:... or agent:tpm-key:..."
	}
	return "anyone who can create join tokens could match the entry. Select one agent (agent:id:...), a pod " +
		"(k8s:cluster:... and k8s:ns:...), or agents that attest without a join token (agent:kind:x509pop, or " +
		"agent:kind:kube with agent:kube-cluster:...)"
}

// Extends reports whether the entry matches a workload that old did not, or grants another ID or more privileges. The
// selectors of both must be sorted.
func (e *Entry) Extends(old *Entry) bool {
	return !Subset(old.Selectors, e.Selectors) || !old.givesAsMuchAs(e)
}
