// Package place says where a finding of countersign check applies, both as text and as the finding's subject. Scripts
// select findings by the text, so its words must not change.
package place

import (
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// Place holds a finding's fields "where", "label" and "subject".
type Place struct{ text, label, kind, key string }

func newPlace(text, kind, key string) Place { return Place{text: text, kind: kind, key: key} }

// Label returns what people are shown, or nothing if that is the same as String.
func (p Place) Label() string { return p.label }

// String returns the text for the field "where".
func (p Place) String() string { return p.text }

// Subject returns the record, member or agent.
func (p Place) Subject() *adminv1.Finding_Subject { return NewSubject(p.kind, p.key) }

// Called returns a place with the same subject and another text, such as one file of a member.
func (p Place) Called(text string) Place { return newPlace(text, p.kind, p.key) }

// Part returns a part of the place, with the same subject. The words go before its text, as in "namespace shop of".
func (p Place) Part(words string) Place {
	p.text = words + " " + p.text
	if p.label != "" {
		p.label = words + " " + p.label
	}
	return p
}

// Cluster is the installation as a whole.
func Cluster() Place { return General("cluster") }

// General is for something that is no single record, member or agent, such as a rotation.
func General(text string) Place { return newPlace(text, KindCluster, "") }

// Authority is the X.509 or JWT authority with this ID.
func Authority(kind identity.AuthorityKind, id string) Place {
	return newPlace(string(kind)+" authority "+id, KindAuthority, id)
}

// Member is the member with this ID.
func Member(id string) Place { return newPlace("member "+id, KindMember, id) }

// Agent is the agent with this SPIFFE ID.
func Agent(id string) Place { return newPlace("agent "+id, KindAgent, id) }

// Entry is the entry with this ID.
func Entry(id string) Place { return newPlace("entry "+id, KindEntry, id) }

// Intention is the intention with this ID.
func Intention(id string) Place { return newPlace("intention "+id, KindIntention, id) }

// Secret is the secret of this name.
func Secret(name string) Place { return newPlace("secret "+name, KindSecret, name) }

// SecretPolicy is the secret policy with this key.
func SecretPolicy(key string) Place { return newPlace("secret policy "+key, KindSecretPolicy, key) }

// TransitKey is the transit key of this name.
func TransitKey(name string) Place { return newPlace("transit key "+name, KindTransitKey, name) }

// Database is the database of this name.
func Database(name string) Place { return newPlace("database "+name, KindDatabase, name) }

// ACMEAccount is the ACME account of this name.
func ACMEAccount(name string) Place { return newPlace("ACME account "+name, KindACMEAccount, name) }

// KubeCluster is the Kubernetes cluster of this name.
func KubeCluster(name string) Place {
	p := newPlace("kube cluster "+name, KindKubeCluster, name)
	p.label = "Kubernetes cluster " + name
	return p
}

// RoleBinding is the role binding of this name.
func RoleBinding(name string) Place { return newPlace("role binding "+name, KindRoleBinding, name) }

// Federation is the federated trust domain of this name.
func Federation(name string) Place { return newPlace("trust domain "+name, KindFederation, name) }

// Provider is the identity provider of this name.
func Provider(name string) Place { return newPlace("provider "+name, KindProvider, name) }

// Downstream is the downstream cluster with this SPIFFE ID.
func Downstream(id string) Place { return newPlace("downstream cluster "+id, KindDownstream, id) }
