package authn

import (
	"context"
	"errors"
	"math"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
)

// State is the part of the replicated state that a Checker reads. Package store documents the methods. None may wait
// for the network.
type State interface {
	Entry(id string) (*identity.Entry, bool)
	// Entries returns up to limit entries with IDs above after. next is empty on the last page.
	Entries(after string, limit int) (page []*identity.Entry, next string)
	// AdminEntries returns the entries that give a role to exactly this SPIFFE ID. It runs at every issuance.
	AdminEntries(id string) []*identity.Entry
	Agent(id string) (*identity.Agent, bool)
	Agents(after string, limit int) (page []*identity.Agent, next string)
	// BannedWith returns a banned agent whose ban covers a: one with the same Kubernetes node or certificate common
	// name, whichever came first. It must exempt an agent that joined by token after the ban, and agents that existed
	// when a ban was made below level 3. It runs at every call of an agent.
	BannedWith(a *identity.Agent) (id string, ok bool)
	// NodeBanned reports whether a banned agent speaks for the node. It runs at every agentless call.
	NodeBanned(cluster, node string) bool
	KubeCluster(name string) (*identity.KubeCluster, bool)
	KubeClusters() []identity.KubeCluster
	Authorities() []identity.Authority
	Members() []identity.Member
	Scopes
	Revocations() *revocation.Set
	// Tagged must return at least the records that have the tag in the state as it is now.
	Tagged(table origin.Table, tag uint32) []string
	DownstreamEntries(id string) []*identity.Entry
}

// Cluster is the consensus layer. peers.View implements it.
type Cluster interface {
	// ReadBarrier must return nil only once State has every acknowledged write.
	ReadBarrier(ctx context.Context) error
	Staleness() time.Duration
}

// PodWatch knows the pods of kube clusters with a kubeconfig. *kube.Verifier implements it. Neither method may block.
type PodWatch interface {
	// KnownPods returns the UIDs of the pods that run or have lately ended, and whether no pod that runs is missing.
	KnownPods(cluster string) (uids []string, complete bool)
	PodRuns(cluster, uid string) bool
}

// Providers reads identity providers and role bindings from the replicated state.
type Providers interface {
	Provider(name string) (*identity.Provider, bool)
	Providers() []identity.Provider
	RoleBindings() []identity.RoleBinding
}

// Accounts reads ACME accounts from the replicated state.
type Accounts interface {
	ACMEAccount(name string) (*identity.ACMEAccount, bool)
	ACMEAccounts() []identity.ACMEAccount
}

// complete puts absent in place of each missing dependency.
func (c Config) complete() Config {
	if c.Cluster == nil {
		c.Cluster = absent{}
	}
	if c.Pods == nil {
		c.Pods = absent{}
	}
	if c.Providers == nil {
		c.Providers = absent{}
	}
	if c.Accounts == nil || c.CheckAccount == nil {
		c.Accounts = absent{}
	}
	return c
}

// absent has no leader, and is sure that there are no pods and no records. So whatever rests on one is refused.
type absent struct{}

var errNoCluster = errors.New("there is no connection to a cluster")

func (absent) ReadBarrier(context.Context) error                { return errNoCluster }
func (absent) Staleness() time.Duration                         { return math.MaxInt64 }
func (absent) KnownPods(string) ([]string, bool)                { return nil, true }
func (absent) PodRuns(_, _ string) bool                         { return false }
func (absent) Provider(string) (*identity.Provider, bool)       { return nil, false }
func (absent) Providers() []identity.Provider                   { return nil }
func (absent) RoleBindings() []identity.RoleBinding             { return nil }
func (absent) ACMEAccount(string) (*identity.ACMEAccount, bool) { return nil, false }
func (absent) ACMEAccounts() []identity.ACMEAccount             { return nil }
