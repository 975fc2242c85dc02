// Package state is how the services of a member read its copy of the replicated state.
package state

import (
	"iter"
	"time"

	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
)

// Reader reads the state as it is now. *store.Store implements it, and documents the methods.
//
// Every method must be safe for concurrent use, must not wait for the network, and must return values that nobody
// changes afterwards. A method with after and limit returns one page, and next is empty on the last. An iterator must
// not hold up writes while its caller works.
//
// A service declares two kinds of methods itself, so that only it has them: the commands that change the state, and
// the reads of secrets' ciphertext and wrapped keys, of the data keys, of the backup key and of join tokens.
//
// Code that judges a change by a view.View must not take a Reader. A View has only some of these methods, and the
// others would show that code the present in place of the future.
type Reader interface {
	// The cluster.
	Revision() uint64
	Level() uint32
	ClusterName() revocation.Cluster
	Members() []identity.Member
	History() epoch.History
	AuditLogs() ([]anchor.Log, error)

	// Authorities and bundles. The same pointer to a bundle means the same content.
	Authorities() []identity.Authority
	Bundle() *identity.Bundle       // never nil
	Rotations() []identity.Rotation // the current or last one of each kind
	LeftRoots() []identity.LeftRoot
	RootHistory() ([]anchor.Certificate, error)
	Foreign() []identity.Foreign
	Migration() *identity.Migration // nil if there never was one
	Federations() []identity.Federation
	Federated(trustDomain string) *identity.Bundle // nil if there is none

	// Entries, among them the expired ones that are not swept yet.
	Entry(id string) (*identity.Entry, bool)
	Entries(after string, limit int) (page []*identity.Entry, next string)
	AllEntries() iter.Seq[*identity.Entry]
	EntriesFor(wanted func(spiffeID string) bool) iter.Seq[*identity.Entry]
	EntriesGiving(pattern identity.Pattern) []*identity.Entry
	AdminEntries(spiffeID string) []*identity.Entry
	Downstream(spiffeID string) (*identity.Entry, bool)  // the longest-lived downstream entry
	DownstreamEntries(spiffeID string) []*identity.Entry // the longest-lived first
	DownstreamIDs() []string
	LongestEntryTTLs() (x509, jwt time.Duration)

	// Agents and their bans. BannedWith and NodeBanned run at every call, and AgentCount at every connection.
	Agent(id string) (*identity.Agent, bool)
	Agents(after string, limit int) (page []*identity.Agent, next string)
	AllAgents() iter.Seq[*identity.Agent]
	AgentCount() int
	AgentsOfMachine(a *identity.Agent) []*identity.Agent
	Absent(before time.Time) []string // the IDs of the agents that ForgetAgents would forget
	BannedWith(a *identity.Agent) (id string, ok bool)
	NodeBanned(cluster, node string) bool

	// The other records that credentials rest on, and revocations.
	KubeCluster(name string) (*identity.KubeCluster, bool)
	KubeClusters() []identity.KubeCluster
	ACMEAccounts() []identity.ACMEAccount
	Revocation(key string) (*revocation.Record, bool)
	Revocations() *revocation.Set
	Tagged(table origin.Table, tag uint32) []string
	Scope(name string) (*identity.Scope, bool)

	// Intentions, among them the expired ones that are not swept yet.
	Intention(id string) (*identity.Intention, bool)
	Intentions(after string, limit int) (page []*identity.Intention, next string)
	IntentionsTo(spiffeID string) []*identity.Intention
	IntentionsBetween(from, to string, limit int) []*identity.Intention
	IntentionSet(spiffeID string) (byID []*identity.Intention, revision uint64) // of the state that had exactly those
	IntentionUsage() (count int, share float64)

	// Secrets without their values, their policies, and database logins.
	SecretNames(prefix, after string, limit int) (page []string, next string, err error)
	SecretEvents(name string) (put, destroyed uint64, err error)
	SecretUsage() secret.Usage
	CountSecrets() (secret.Usage, error) // must not scan the secrets
	DecideSecret(ids []string, name string, c secret.Capability) secret.Decision
	SecretPolicy(prefix string, id identity.Pattern) (*secret.Policy, bool)
	SecretPolicies() []secret.Policy
	SecretPoliciesOverlapping(prefix string, id identity.Pattern, limit int) (all []*secret.Policy, complete bool)
	Database(name string) (*secret.Database, bool)
	Databases() []secret.Database
	Lease(database, id string) (*secret.Lease, bool)
	Leases(database string) []*secret.Lease
}
