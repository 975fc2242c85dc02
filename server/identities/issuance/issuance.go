// Package issuance turns evidence into the SVIDs of workloads. Start reading at issue.go, which lists the steps.
// prove.go verifies evidence, entitle.go selects the identities, and mint.go signs at an operator's request.
package issuance

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	State     State
	CA        *ca.CA
	RPC       *rpc.Server
	Audit     rpc.Audit
	Pods      Pods
	Providers Providers
	Access    Access
	Ledger    Ledger
	// Ready must return an error while this member may not issue.
	Ready func() error
	// ReadBarrier must return nil only once State has every acknowledged write.
	ReadBarrier func(context.Context) error
	// Federated returns the federated bundles that the caller needs with these results.
	Federated       func(rpc.Call, []*workloadv1.X509Result) []*workloadv1.Bundle
	X509TTL, JWTTTL time.Duration // the CA's default lifetimes
	// RecordHeld is that of livesvids.Ledger.
	RecordHeld func(livesvids.Holding) error
	// TokenRejected is told of each error for which kube.RejectedOf names a cluster. It must not block.
	TokenRejected func(cluster string, err error)
}

// State is the part of the replicated state that this package uses. The rules of server.State apply.
type State interface {
	// Match returns the entries whose selectors are all in sel (sorted), oldest first, possibly with expired ones. The
	// caller owns the slice. The cost must not depend on the number of entries.
	Match(sel []identity.Selector) []*identity.Entry
	// FactsMatter reports whether an entry could match these selectors (sorted) if the pod's labels or owner were
	// known. It runs at every issuance.
	FactsMatter(sel []identity.Selector) bool
	// EntriesGiving returns all entries that may give an ID of the pattern, possibly with expired ones.
	EntriesGiving(pattern identity.Pattern) []*identity.Entry

	KubeCluster(name string) (*identity.KubeCluster, bool)
	KubeClusters() []identity.KubeCluster

	Bundle() *identity.Bundle
	Revision() uint64

	// Downstream returns the longest-lived downstream entry with exactly this SPIFFE ID.
	Downstream(id string) (*identity.Entry, bool)
	// NodeBanned reports whether a banned agent speaks for the node. It runs at every agentless call.
	NodeBanned(cluster, node string) bool
	IntentionsOverlapping(from, to identity.Pattern, limit int) (rules []*identity.Intention, complete bool)
	MatchWithoutFacts(sel []identity.Selector, only []string, limit int) (entries []*identity.Entry, complete bool)
	Revocations() *revocation.Set
	ACMEAccount(name string) (*identity.ACMEAccount, bool)
	ACMEAccounts() []identity.ACMEAccount
	Authorities() []identity.Authority
}

// Access decides which callers are served. *access.Service implements it.
type Access interface {
	// CheckGrant must refuse an entry that would give an admin's ID without being meant to.
	CheckGrant(e *identity.Entry, id spiffeid.ID, sel []identity.Selector) error
	// LiveAgent must refuse an agent that is banned or evicted.
	LiveAgent(c rpc.Caller) (*identity.Agent, error)
	// Credentials and HasSecurity decide which SVIDs get the digests that give power.
	Credentials() *authn.Checker
	HasSecurity(rpc.Caller) bool
}

// Ledger tracks how long the SVIDs that this member signed stay valid. *livesvids.Ledger implements it.
type Ledger interface {
	// RecordIssued must return nil only once the record is durable.
	RecordIssued(authority string, notAfter, now time.Time) error
	RecordSent(authority string, now time.Time)
}

// Pods verifies the tokens of pods. *kube.Verifier implements it.
type Pods interface {
	// Facts returns a pod's labels and owner as selectors; none if they can never be known. It must wrap
	// identity.ErrUnavailable if they are unknown for now.
	Facts(ctx context.Context, pod *kube.Claims) ([]identity.Selector, error)
	// KnownFacts returns the cached facts, or false. It must not block.
	KnownFacts(cluster, namespace, podUID string) ([]identity.Selector, bool)
	SetClusters([]identity.KubeCluster) error
	// Verify must accept only a currently valid token that its kube cluster signed for our audience and bound to a pod
	// on a node. Errors must wrap identity.ErrUnauthenticated, or ErrUnavailable if it cannot decide.
	Verify(ctx context.Context, token []byte, shown kube.Shown) (*kube.Claims, error)
	VerifyTerminating(ctx context.Context, agent *identity.Agent, pod string, expired []byte) (*kube.Claims, error)
	VerifyForVault(context.Context, string, vaultlogin.Settings) (*kube.Claims, vaultlogin.Restriction, error)

	// The next two look up whole pods at their API server. Errors must wrap identity.ErrUnauthenticated if the pod is
	// gone or differs, and ErrUnavailable if that cannot be decided.

	// Container must return the name and image only of a container that the pod's status lists with this ID.
	Container(ctx context.Context, pod *kube.Claims, id string) ([]identity.Selector, error)
	// VerifyCertificateRequest must accept only a request that agrees with a live pod, which asks for our signer.
	VerifyCertificateRequest(ctx context.Context, req *identity.PodCertificateRequest) (*kube.Claims, error)
}

// Service serves the Workload and Mint APIs.
type Service struct {
	cfg   Config
	turns *turns
	// clusters holds the revisions of the kube clusters that the verifier has, by name; nil before LoadClusters.
	clusters atomic.Pointer[map[string]uint64]
	// lastDefault is the default entry that was needed last.
	lastDefault atomic.Pointer[parsedDefault]
}

// New starts nothing.
func New(cfg Config) *Service {
	return &Service{cfg: cfg, turns: newTurns()}
}
