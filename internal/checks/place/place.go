// Package place says where a finding of countersign check applies, both as text and as the finding's subject. Scripts
// select findings by the text, so its words must not change.
package place

import (
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/checks/subject"
)

// Place holds a finding's fields "where" and "subject".
type Place struct{ text, kind, key string }

// String returns the text for the field "where".
func (p Place) String() string { return p.text }

// Subject returns the record, member or agent.
func (p Place) Subject() *adminv1.Finding_Subject { return subject.New(p.kind, p.key) }

// Called returns a place with the same subject and another text, such as one namespace of a Kubernetes cluster.
func (p Place) Called(text string) Place { return Place{text, p.kind, p.key} }

// Cluster is the installation as a whole.
func Cluster() Place { return General("cluster") }

// General is for something that is no single record, member or agent, such as a rotation.
func General(text string) Place { return Place{text, subject.Cluster, ""} }

// Authority is the X.509 or JWT authority with this ID.
func Authority(kind identity.AuthorityKind, id string) Place {
	return Place{string(kind) + " authority " + id, subject.Authority, id}
}

// Member is the member with this ID.
func Member(id string) Place { return Place{"member " + id, subject.Member, id} }

// Agent is the agent with this SPIFFE ID.
func Agent(id string) Place { return Place{"agent " + id, subject.Agent, id} }

// Entry is the entry with this ID.
func Entry(id string) Place { return Place{"entry " + id, subject.Entry, id} }

// Intention is the intention with this ID.
func Intention(id string) Place { return Place{"intention " + id, subject.Intention, id} }

// Secret is the secret of this name.
func Secret(name string) Place { return Place{"secret " + name, subject.Secret, name} }

// SecretPolicy is the secret policy with this key.
func SecretPolicy(key string) Place { return Place{"secret policy " + key, subject.SecretPolicy, key} }

// TransitKey is the transit key of this name.
func TransitKey(name string) Place { return Place{"transit key " + name, subject.TransitKey, name} }

// Database is the database of this name.
func Database(name string) Place { return Place{"database " + name, subject.Database, name} }

// ACMEAccount is the ACME account of this name.
func ACMEAccount(name string) Place { return Place{"ACME account " + name, subject.ACMEAccount, name} }

// KubeCluster is the Kubernetes cluster of this name.
func KubeCluster(name string) Place { return Place{"kube cluster " + name, subject.KubeCluster, name} }

// RoleBinding is the role binding of this name.
func RoleBinding(name string) Place { return Place{"role binding " + name, subject.RoleBinding, name} }

// Federation is the federated trust domain of this name.
func Federation(name string) Place { return Place{"trust domain " + name, subject.Federation, name} }

// Provider is the identity provider of this name.
func Provider(name string) Place { return Place{"provider " + name, subject.Provider, name} }

// Downstream is the downstream cluster with this SPIFFE ID.
func Downstream(id string) Place { return Place{"downstream cluster " + id, subject.Downstream, id} }
