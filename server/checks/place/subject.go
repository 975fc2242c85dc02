package place

import (
	adminv1 "countersign.io/countersign/api/admin/v1"
)

// This file names the record, member or agent that a finding of countersign check is about.

// The kinds of subjects. They appear in JSON and travel between releases, so they must not change.
const (
	KindCluster      = "cluster" // the installation as a whole, or several things at once; it has no key
	KindMember       = "member"
	KindAgent        = "agent"
	KindEntry        = "entry"
	KindIntention    = "intention"
	KindSecret       = "secret"
	KindSecretPolicy = "secret_policy"
	KindTransitKey   = "transit_key"
	KindDatabase     = "database"
	KindACMEAccount  = "acme_account"
	KindKubeCluster  = "kube_cluster"
	KindRoleBinding  = "role_binding"
	KindAuthority    = "authority"
	KindFederation   = "federation"
	KindProvider     = "provider"
	KindDownstream   = "downstream_cluster"
)

// NewSubject returns a subject.
func NewSubject(kind, key string) *adminv1.Finding_Subject {
	return &adminv1.Finding_Subject{Kind: kind, Key: key}
}
