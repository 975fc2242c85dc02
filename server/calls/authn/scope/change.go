package scope

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
)

// Defaults is what decides the ID of a pod that no entry matches.
type Defaults struct {
	TrustDomain spiffeid.TrustDomain
	Clusters    []identity.KubeCluster
}

// CheckChange refuses a change unless the stored record lies within one of the scopes, and the new one does too. old is
// nil for a creation, and next for a deletion. next need not be valid. The error wraps identity.RefusedNoRole, and says
// nothing about a stored record outside the scopes.
func (set Set) CheckChange(old, next any, d Defaults) error {
	if old == nil && next == nil {
		return set.refusal("the change does not name a record")
	}
	if old != nil {
		if !set.Holds(old) {
			return set.refusal("the existing record is outside your scope")
		}
		if err := set.check(func(s *identity.Scope) string {
			if why := whyOutside(s, old); why != "" {
				return why
			}
			if why := whyDefaultOutside(s, old, d); why != "" {
				return why + ". " + DefaultsRemedy(s, old.(*identity.Entry).Selectors, d)
			}
			return ""
		}); err != nil {
			return err
		}
	}
	if next == nil {
		return nil
	}
	return set.check(func(s *identity.Scope) string {
		if why := whyOutside(s, next); why != "" {
			return why
		}
		if owner := ownerOf(next); owner != ownerOf(old) && !mayClaim(s, owner) {
			return fmt.Sprintf("the owner %.100q is a Kubernetes resource, so the scope needs a k8s:cluster selector "+
				"for that resource's cluster", owner)
		}
		if why := whyDefaultOutside(s, next, d); why != "" {
			return why + ". " + newEntryRemedy(s, next.(*identity.Entry), d)
		}
		return ""
	})
}

// Holds reports whether a stored record lies within one of the scopes.
func (set Set) Holds(record any) bool {
	return slices.ContainsFunc(set, func(s *identity.Scope) bool {
		return mayHold(s, record) && whyOutside(s, record) == ""
	})
}

// mayHold spares most records of other teams the cost of an explanation.
func mayHold(s *identity.Scope, record any) bool {
	switch r := record.(type) {
	case *identity.Entry:
		return hasWorkloads(s, r.Selectors)
	case *identity.Intention:
		return hasID(s, string(r.To))
	}
	return true
}

// CheckSVID refuses an SVID unless one scope has its ID and all its names.
func (set Set) CheckSVID(id string, dnsNames []string, commonName string, addresses []string) error {
	return set.check(func(s *identity.Scope) string { return whyNames(s, id, dnsNames, commonName, addresses, nil) })
}

// CheckSecret refuses the name of a secret, a transit key or a database, or a folder, unless a scope has it.
func (set Set) CheckSecret(name string) error {
	return set.check(func(s *identity.Scope) string { return whySecret(s, name) })
}

// check passes if one scope has no objection. Parts of two scopes never add up: one team's workloads would get the
// other's IDs.
func (set Set) check(why func(*identity.Scope) string) error {
	var reasons []string
	for _, s := range set {
		reason := why(s)
		if reason == "" {
			return nil
		}
		if len(set) > 1 {
			reason = "in " + s.Name + ", " + reason
		}
		reasons = append(reasons, reason)
	}
	const most = 3
	return set.refusal(strings.Join(reasons[:min(len(reasons), most)], "; "))
}

func (set Set) refusal(why string) error {
	return fmt.Errorf("%w: your role is limited to %s, and %s", identity.RefusedNoRole, set, why)
}

// whyOutside returns "" for a record that lies within the scope.
func whyOutside(s *identity.Scope, record any) string {
	switch r := record.(type) {
	case *identity.Entry:
		return whyEntry(s, r)
	case *identity.Intention:
		if !hasID(s, string(r.To)) {
			return fmt.Sprintf("the destination %.300q is not within the scope's IDs (%s)", r.To, list(s.IDs))
		}
		return ""
	case *secret.Policy:
		if r.Guarded {
			return "a guarded policy needs the role security"
		}
		return whySecret(s, r.Prefix)
	case *identity.ACMEAccount:
		names := slices.Clone(r.DNSNames)
		for i, name := range names {
			if strings.HasPrefix(name, "**.") { // a scope's one star stands for any depth
				names[i] = name[1:]
			}
		}
		return whyNames(s, r.SPIFFEID, names, r.CommonName, r.IPAddresses, nil)
	case *revocation.Record:
		id, _ := spiffeid.FromString(r.ID)
		if reserved := identity.RoleOf(id) != identity.RoleWorkload || identity.IsPerson(id); reserved ||
			!hasID(s, r.ID) { // the answer must not tell whose a serial number is
			return fmt.Sprintf("%.300q is not within the scope's IDs (%s)", r.Key(), list(s.IDs))
		}
		return ""
	}
	return "this kind of record affects the whole trust domain, so it needs the role security"
}

func whySecret(s *identity.Scope, name string) string {
	if hasSecret(s, name) {
		return ""
	}
	return fmt.Sprintf("%.300q is not within the scope's secrets (%s)", name, list(s.Secrets))
}

func whyEntry(s *identity.Scope, e *identity.Entry) string {
	switch {
	case e.Powerful():
		return "an admin or downstream entry needs the role security"
	case len(e.JWTClaims) > 0:
		return "an entry with JWT claims needs the role security"
	case len(s.Selectors) == 0:
		return "the scope has no selectors, so it cannot have entries"
	case !hasWorkloads(s, e.Selectors):
		return "the entry could match workloads outside the scope. Give the entry the selectors " + list(s.Selectors)
	}
	return whyNames(s, e.SPIFFEID, e.DNSNames, e.CommonName, e.IPAddresses, e.Selectors)
}

// whyNames judges all that a verifier could go by in a certificate. The texts may be templates.
func whyNames(s *identity.Scope, id string, dnsNames []string, commonName string, addresses []string,
	sel []identity.Selector) string {
	verb := func(template string) string {
		if strings.Contains(template, "{") {
			return "can yield a value that is not"
		}
		return "is not"
	}
	if !givesOwnIDs(s, id, sel) {
		return fmt.Sprintf("the ID %.300q %s within the scope's IDs (%s)", id, verb(id), list(s.IDs))
	}
	for _, name := range dnsNames {
		if !givesOwnNames(s, name, sel) {
			return fmt.Sprintf("the DNS name %.300q %s within the scope's DNS names (%s)",
				name, verb(name), list(s.DNSNames))
		}
	}
	if commonName != "" && !givesOwnNames(s, commonName, sel) {
		return fmt.Sprintf("the common name %.300q %s within the scope's DNS names (%s), so it may be another team's "+
			"host or user", commonName, verb(commonName), list(s.DNSNames))
	}
	if len(addresses) > 0 {
		return "a scope cannot include IP addresses. Leave them out, or ask an operator with a cluster-wide role"
	}
	return ""
}

// whyDefaultOutside refuses an entry for pods whose default ID is not the scope's. Creating the entry would take that
// ID away, and deleting it, or keeping the default, would hand it out.
func whyDefaultOutside(s *identity.Scope, record any, d Defaults) string {
	e, ok := record.(*identity.Entry)
	if !ok || e.ProcessesOnly() || e.NamesProvider() {
		return ""
	}
	for _, k := range d.Clusters {
		if !hasDefaultIDs(s, e.Selectors, &k, d.TrustDomain) {
			return fmt.Sprintf("the entry affects the default ID of pods in Kubernetes cluster %s (%s), which is not "+
				"within the scope's IDs (%s)", k.Name, k.DefaultID, list(s.IDs))
		}
	}
	return ""
}

// ForeignDefaults returns the kube clusters in which pods of the scope can have a default ID outside it.
func ForeignDefaults(s *identity.Scope, d Defaults) (names []string) {
	for _, k := range d.Clusters {
		if slices.ContainsFunc(s.Alternatives(), func(sel []identity.Selector) bool {
			all := identity.Entry{Selectors: sel}
			return !all.NamesProvider() && !hasDefaultIDs(s, sel, &k, d.TrustDomain)
		}) {
			names = append(names, k.Name)
		}
	}
	return names
}

// OfPods returns the scope without the alternatives that can also match host processes.
func OfPods(s identity.Scope) *identity.Scope {
	s.Selectors = join(slices.DeleteFunc(s.Alternatives(), func(sel []identity.Selector) bool {
		return !selectsOnlyPods(sel)
	}))
	return &s
}

// hasDefaultIDs reports whether the scope has every default ID of the cluster's pods with these selectors.
func hasDefaultIDs(s *identity.Scope, sel []identity.Selector, k *identity.KubeCluster, td spiffeid.TrustDomain) bool {
	if k.DefaultID == "" || excludes(sel, k.Name) {
		return true
	}
	if own := identity.Selector("k8s:cluster:" + k.Name); !slices.Contains(sel, own) {
		sel = append(slices.Clip(sel), own)
	}
	return givesOwnIDs(s, td.IDString()+k.DefaultID, sel)
}

// excludes reports whether no pod of the kube cluster has the selectors.
func excludes(sel []identity.Selector, cluster string) bool {
	return slices.ContainsFunc(sel, func(x identity.Selector) bool {
		return (x.Name() == "k8s:cluster" || x.Name() == "agent:kube-cluster") && x.Value() != cluster
	})
}

func ownerOf(record any) string {
	switch r := record.(type) {
	case *identity.Entry:
		return r.ManagedBy
	case *identity.Intention:
		return r.ManagedBy
	case *secret.Policy:
		return r.ManagedBy
	case *identity.ACMEAccount:
		return r.ManagedBy
	}
	return ""
}

// mayClaim keeps a scope from writing in the name of another cluster's controller, which would take the record for one
// of its own. Such an owner is KIND/CLUSTER/NAME.
func mayClaim(s *identity.Scope, owner string) bool {
	if !identity.ByController(owner) {
		return true
	}
	return slices.Contains(s.Selectors, identity.Selector("k8s:cluster:"+strings.Split(owner, "/")[1]))
}
