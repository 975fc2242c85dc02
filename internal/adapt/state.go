// Package adapt is the one adapter between the released interfaces of package server and what its services need today.
//
// A released interface cannot gain a method, so the added methods are declared here. The compiler checks both ends:
// that these interfaces have what each service declares in its needs.go, and that a member's real types have what these
// interfaces declare. So no fallback runs in a member. The fallbacks are for an outside program that passes a type of
// its own, which was written for an earlier release.
package adapt

import (
	"context"
	"iter"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn/origin"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/internal/state/anchor"
	"countersign.io/countersign/internal/state/epoch"
	"countersign.io/countersign/secret"
)

// State holds the methods of the store that a released service needs beyond its released interface. Package store
// documents them, and each has a fallback in older.go.
type State interface {
	ACMEAccount(name string) (*identity.ACMEAccount, bool)
	ACMEAccounts() []identity.ACMEAccount
	AgentsOfMachine(a *identity.Agent) []*identity.Agent
	AuditLogs() ([]anchor.Log, error)
	BanAndRevoke(ctx context.Context, r revocation.Record) error
	DeleteKubeClusterAndRevoke(ctx context.Context, r revocation.Record) error
	BeginEpoch(ctx context.Context, b epoch.Break) error
	Bundle() *identity.Bundle
	DownstreamEntries(id string) []*identity.Entry
	Entries
	Federations() []identity.Federation
	IntentionsOverlapping(from, to identity.Pattern, limit int) (rules []*identity.Intention, complete bool)
	Foreign() []identity.Foreign
	History() epoch.History
	LeftRoots() []identity.LeftRoot
	PutLeftRoot(ctx context.Context, r identity.LeftRoot) error
	Level() uint32
	LongestEntryTTLs() (x509, jwt time.Duration)
	MatchWithoutFacts(sel []identity.Selector, only []string, limit int) (entries []*identity.Entry, complete bool)
	Members() []identity.Member
	Provider(name string) (*identity.Provider, bool)
	Providers() []identity.Provider
	RaiseSequence(ctx context.Context, to uint64) error
	Revision() uint64
	Revocation(key string) (*revocation.Record, bool)
	Revocations() *revocation.Set
	Revoke(ctx context.Context, r revocation.Record) (revocation.Record, error)
	RoleBindings() []identity.RoleBinding
	Rotations() []identity.Rotation
	Scope(name string) (*identity.Scope, bool)
	SecretPoliciesOverlapping(prefix string, id identity.Pattern, limit int) (all []*secret.Policy, complete bool)
	SecretPolicy(prefix string, id identity.Pattern) (*secret.Policy, bool)
	Tagged(table origin.Table, tag uint32) []string
}

// StateOf returns the given state itself, unless that lacks a method.
func StateOf(given any) State { return or[State](given, older{given: given}) }

// Entries is the part of State for a service that must tell "there is no such entry" from "it is unknown".
type Entries interface {
	EntriesFor(wanted func(spiffeID string) bool) iter.Seq[*identity.Entry]
}

// EntriesOf returns nil for an older state.
func EntriesOf(given any) Entries { return or[Entries](given, nil) }

// or returns given if that is a T, and otherwise the fallback.
func or[T any](given any, fallback T) T {
	if complete, ok := given.(T); ok {
		return complete
	}
	return fallback
}
