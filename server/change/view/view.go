// Package view is the replicated state as it will be after some changes. Checks, warnings and authorization all read
// it, so that each record is judged beside the others that there will be.
//
// A View lays the changes over the store's indexes, so its cost does not depend on the number of stored records. Its
// methods have the names and the contracts of the store's. A struct that embeds a View, and one level deeper the store,
// therefore has all the store's methods, and reads the future.
package view

import (
	"iter"
	"maps"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// State is the present replicated state; package store documents the methods.
type State interface {
	Entry(id string) (*identity.Entry, bool)
	Entries(after string, limit int) (page []*identity.Entry, next string)
	Match(sel []identity.Selector) []*identity.Entry
	MatchUpTo(sel []identity.Selector, limit int) []*identity.Entry
	GivenIDs(prefix string, limit int) []string

	EntriesFor(wanted func(spiffeID string) bool) iter.Seq[*identity.Entry]
	EntriesGiving(pattern identity.Pattern) []*identity.Entry

	AdminEntries(id string) []*identity.Entry
	AllAdminEntries() []*identity.Entry
	DownstreamEntries(id string) []*identity.Entry

	IntentionsBetween(from, to string, limit int) []*identity.Intention
	IntentionsOverlapping(from, to identity.Pattern, limit int) (rules []*identity.Intention, complete bool)
	SecretPoliciesOverlapping(prefix string, id identity.Pattern, limit int) (all []*secret.Policy, complete bool)
	SecretPolicy(prefix string, id identity.Pattern) (*secret.Policy, bool)
	GuardedSecretPolicies() []secret.Policy

	KubeCluster(name string) (*identity.KubeCluster, bool)
	KubeClusters() []identity.KubeCluster
	Federated(trustDomain string) *identity.Bundle

	Provider(name string) (*identity.Provider, bool)
	Providers() []identity.Provider
	RoleBindings() []identity.RoleBinding
	ACMEAccounts() []identity.ACMEAccount

	Scope(name string) (*identity.Scope, bool)
	Scopes() []identity.Scope
}

// Change replaces one record. Both fields point to the store's type for its kind, such as *identity.Entry. Old is nil
// for a creation, and New for a deletion.
type Change struct{ Old, New any }

// ChangeOf returns the change from one record to another. Either may be nil.
func ChangeOf[T any](old, next *T) (c Change) {
	if old != nil {
		c.Old = old
	}
	if next != nil {
		c.New = next
	}
	return c
}

// As returns the records of a change, and whether they have the type T.
func As[T any](c Change) (old, next *T, ok bool) {
	old, _ = c.Old.(*T)
	next, _ = c.New.(*T)
	return old, next, old != nil || next != nil
}

// View is for one goroutine.
type View struct {
	Before  State
	Changes []Change // new entries are among them in the order of their creation

	entries     *entries // these three are made on first use
	rules       *overlay[identity.Intention]
	policies    *overlay[secret.Policy]
	guards      table[secret.Policy]
	kube        table[identity.KubeCluster]
	federations table[identity.Federation]
	providers   table[identity.Provider]
	bindings    table[identity.RoleBinding]
	scopes      table[identity.Scope]
	accounts    table[identity.ACMEAccount]
}

// New returns the state after the changes, whose records must keep their keys from now on.
func New(before State, changes ...Change) *View { return &View{Before: before, Changes: changes} }

// table holds the changes to a kind of record that is read as a whole.
type table[T any] struct {
	changed map[string]*T // by key; nil for a deleted record
	known   bool
}

func (t *table[T]) changes(v *View, key func(*T) string) map[string]*T {
	if t.known {
		return t.changed
	}
	t.known = true
	for _, c := range v.Changes {
		old, next, ok := As[T](c)
		if ok && t.changed == nil {
			t.changed = map[string]*T{}
		}
		if next != nil {
			t.changed[key(next)] = next
		} else if old != nil {
			t.changed[key(old)] = nil
		}
	}
	return t.changed
}

// all applies the changes to the stored records. The result is ordered by key, as they are.
func (t *table[T]) all(v *View, stored []T, key func(*T) string) []T {
	if len(t.changes(v, key)) == 0 {
		return stored
	}
	byKey := map[string]*T{}
	for i := range stored {
		byKey[key(&stored[i])] = &stored[i]
	}
	maps.Copy(byKey, t.changed)
	var after []T
	for _, k := range slices.Sorted(maps.Keys(byKey)) {
		if r := byKey[k]; r != nil {
			after = append(after, *r)
		}
	}
	return after
}

func (t *table[T]) get(v *View, name string, stored func(string) (*T, bool), key func(*T) string) (*T, bool) {
	if r, changed := t.changes(v, key)[name]; changed {
		return r, r != nil
	}
	return stored(name)
}

func kubeName(k *identity.KubeCluster) string    { return k.Name }
func providerName(p *identity.Provider) string   { return p.Name }
func bindingName(b *identity.RoleBinding) string { return b.Name }
func scopeName(s *identity.Scope) string         { return s.Name }
func accountName(a *identity.ACMEAccount) string { return a.Name }
func partnerName(f *identity.Federation) string  { return f.TrustDomain }

// KubeClusters returns all kube clusters.
func (v *View) KubeClusters() []identity.KubeCluster {
	return v.kube.all(v, v.Before.KubeClusters(), kubeName)
}

// KubeCluster returns one kube cluster.
func (v *View) KubeCluster(name string) (*identity.KubeCluster, bool) {
	return v.kube.get(v, name, v.Before.KubeCluster, kubeName)
}

// Providers returns all identity providers.
func (v *View) Providers() []identity.Provider {
	return v.providers.all(v, v.Before.Providers(), providerName)
}

// Provider returns one identity provider.
func (v *View) Provider(name string) (*identity.Provider, bool) {
	return v.providers.get(v, name, v.Before.Provider, providerName)
}

// RoleBindings returns all role bindings.
func (v *View) RoleBindings() []identity.RoleBinding {
	return v.bindings.all(v, v.Before.RoleBindings(), bindingName)
}

// Scopes returns all scopes. A caller's own must come from Before.
func (v *View) Scopes() []identity.Scope { return v.scopes.all(v, v.Before.Scopes(), scopeName) }

// Scope returns one scope.
func (v *View) Scope(name string) (*identity.Scope, bool) {
	return v.scopes.get(v, name, v.Before.Scope, scopeName)
}

// ACMEAccounts returns all ACME accounts.
func (v *View) ACMEAccounts() []identity.ACMEAccount {
	return v.accounts.all(v, v.Before.ACMEAccounts(), accountName)
}

// Federated returns a partner's bundle, or nil. A federation that is put without a bundle keeps the stored one.
func (v *View) Federated(trustDomain string) *identity.Bundle {
	f, changed := v.federations.changes(v, partnerName)[trustDomain]
	if !changed || f != nil && f.Bundle == nil {
		return v.Before.Federated(trustDomain)
	}
	td, err := spiffeid.TrustDomainFromString(trustDomain)
	if f == nil || err != nil {
		return nil
	}
	return f.Bundle.Bundle(td)
}

// GuardedSecretPolicies returns the guarded policies.
func (v *View) GuardedSecretPolicies() []secret.Policy {
	if !v.guards.known { // the other changes of policies may be many
		guarded := slices.DeleteFunc(slices.Clone(v.Changes), func(c Change) bool {
			old, next, _ := As[secret.Policy](c)
			return (old == nil || !old.Guarded) && (next == nil || !next.Guarded)
		})
		v.guards.changes(New(v.Before, guarded...), (*secret.Policy).Key)
	}
	all := v.guards.all(v, v.Before.GuardedSecretPolicies(), (*secret.Policy).Key)
	return slices.DeleteFunc(all, func(p secret.Policy) bool { return !p.Guarded })
}
