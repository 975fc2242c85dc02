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
	RoleBinding  = "role_binding"
	Authority    = "authority"
	Federation   = "federation"
	Provider     = "provider"
	Downstream   = "downstream_cluster"
)

// New returns a subject.
func New(kind, key string) *adminv1.Finding_Subject {
	return &adminv1.Finding_Subject{Kind: kind, Key: key}
}

// oldPlaces has the words that precede the key in the field "where" of release 0.5.0. The first match counts.
var oldPlaces = []struct{ prefix, kind string }{
	{"member ", Member}, {"agent ", Agent}, {"entry ", Entry}, {"intention ", Intention},
	{"secret policy ", SecretPolicy}, {"secret ", Secret}, {"transit key ", TransitKey}, {"database ", Database},
	{"ACME account ", ACMEAccount}, {"kube cluster ", KubeCluster}, {"role binding ", RoleBinding},
	{"x509 authority ", Authority}, {"jwt authority ", Authority}, {"trust domain ", Federation},
	{"partner ", Federation}, {"provider ", Provider}, {"downstream cluster ", Downstream},
}

// OfReceived returns the subject of a finding that a member has sent. A member of release 0.5.0 or earlier sends none,
// so its subject is read from the field "where". That never decides who sees a finding.
func OfReceived(f *adminv1.Finding) *adminv1.Finding_Subject {
	if f.Subject != nil {
		return f.Subject
	}
	for _, p := range oldPlaces {
		if key, ok := strings.CutPrefix(f.Where, p.prefix); ok {
			return New(p.kind, key)
		}
	}
	for _, words := range []string{" of kube cluster ", " in kube cluster "} {
		if _, name, ok := strings.Cut(f.Where, words); ok {
			return New(KubeCluster, name)
		}
	}
	return New(Cluster, "")
}
