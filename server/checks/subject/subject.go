// Package subject names the record, member or agent that a finding of countersign check is about.
package subject

import (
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
