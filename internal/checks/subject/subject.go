// Package subject names the record, member or agent that a finding of countersign check is about.
package subject

import (
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// The kinds of subjects. They appear in JSON and travel between releases, so they must not change.
const (
	Cluster      = "cluster" // the installation as a whole, or several things at once; it has no key
	Member       = "member"
	Agent        = "agent"
	Entry        = "entry"
	Intention    = "intention"
	Secret       = "secret"
	SecretPolicy = "secret_policy"
	TransitKey   = "transit_key"
	Database     = "database"
	ACMEAccount  = "acme_account"
	KubeCluster  = "kube_cluster"
)

// places has the words that precede the key in a finding's field "where". The first match counts.
var places = []struct{ prefix, kind string }{
	{"member ", Member}, {"agent ", Agent}, {"entry ", Entry}, {"intention ", Intention},
	{"secret policy ", SecretPolicy}, {"secret ", Secret}, {"transit key ", TransitKey}, {"database ", Database},
	{"ACME account ", ACMEAccount}, {"kube cluster ", KubeCluster}, {"role binding ", "role_binding"},
	{"x509 authority ", "authority"}, {"jwt authority ", "authority"}, {"trust domain ", "federation"},
	{"provider ", "provider"}, {"identity provider ", "provider"}, {"downstream cluster ", "downstream_cluster"},
}

// New returns a subject.
func New(kind, key string) *adminv1.Finding_Subject {
	return &adminv1.Finding_Subject{Kind: kind, Key: key}
}

// OfPlace returns the subject that a finding's field "where" names, such as "member ca-1". Scripts select findings by
// that field, so its form is fixed, and it is all that a 0.5.0 member sends. It never decides who sees a finding.
func OfPlace(where string) *adminv1.Finding_Subject {
	for _, p := range places {
		if key, ok := strings.CutPrefix(where, p.prefix); ok {
			return New(p.kind, key)
		}
	}
	if _, name, ok := strings.Cut(where, " of kube cluster "); ok {
		return New(KubeCluster, name)
	}
	return New(Cluster, "")
}

// Of returns the finding's own subject, or else that of its place.
func Of(f *adminv1.Finding) *adminv1.Finding_Subject {
	if f.Subject != nil {
		return f.Subject
	}
	return OfPlace(f.Where)
}
