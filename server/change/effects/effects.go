// Package effects says what changes of entries, intentions, secret policies and agents do: who gains, who loses, and
// what their author probably did not intend. Dry runs, real changes and countersign check all ask it.
//
// The Planner judges the changes of a view.View, and writes nothing. Each kind has a file with two parts: what follows
// from the difference between two versions of a record, and what is wrong with a record as it stands. check repeats the
// second part for the stored records. commit.go connects a plan with a call.
package effects

import (
	"context"
	"slices"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/change/aggregate"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store/idindex"
	"countersign.io/countersign/store/overlap"
	"countersign.io/countersign/store/txn"
)

const (
	// maxCompared is how many related records one search looks at. It bounds the cost of a change.
	maxCompared = 1000
	// maxNamed is how many records a sentence names.
	maxNamed = 5
)

// Config is what a Planner needs. All but Providers and Chain is required.
type Config struct {
	peers.Self
	State State
	// Count counts running workloads at all members.
	Count func(context.Context, aggregate.Query) aggregate.Counts
	// InUse says what workloads use, and would lose by the changes of a view. It returns nil if they take nothing away.
	InUse func(context.Context, *view.View) *adminv1.InUse
	// Federation returns the parts of an entry's federates_with that have no effect.
	Federation func(*identity.Entry) []string
	// Providers returns what is wrong with an entry for an identity provider's tokens.
	Providers func(*identity.Entry) []string
	// Chain says which libraries would reject an entry's certificates under the CA's name constraints.
	Chain func(*identity.Entry) []string
	// Lifetimes says which of an entry's lifetimes the active authorities cut short. It may be nil.
	Lifetimes func(*identity.Entry) []string
	// KubernetesKeys returns the transit keys of KMS providers that a policy's prefix covers.
	KubernetesKeys func(prefix string) []string
	// Leases is that of the store, and the other two are those of databases.Service. They may all be nil.
	Leases        func(database string) []*secret.Lease
	ListLeases    func(context.Context, *adminv1.ListLeasesRequest) (*adminv1.ListLeasesResponse, error)
	ListDatabases func(context.Context, *adminv1.ListDatabasesRequest) (*adminv1.ListDatabasesResponse, error)
	// ReadBarrier waits until State has every acknowledged write.
	ReadBarrier func(context.Context) error
	// Development is set under countersign dev, whose only agent serves the developer's own processes.
	Development bool
}

// State is what a Planner reads beside a view; package store documents the methods.
type State interface {
	ruleReader
	policyReader
	nodeReader
	indexes
}

type ruleReader interface {
	Intentions(after string, limit int) (page []*identity.Intention, next string)
	Revocations() *revocation.Set
}

type policyReader interface {
	SecretPolicies() []secret.Policy
	SecretNames(prefix, after string, limit int) (page []string, next string, err error)
	DecideSecret(ids []string, name string, c secret.Capability) secret.Decision
}

type nodeReader interface {
	Agent(id string) (*identity.Agent, bool)
	BannedWith(a *identity.Agent) (id string, ok bool)
}

// indexes finds the records that a change concerns.
type indexes interface {
	view.State
	AgentsOfMachine(a *identity.Agent) []*identity.Agent
	EntriesNamingAgent(id string) int
}

// Planner judges changes.
type Planner struct {
	cfg   Config
	index indexes

	asksDatabases bool
}

// New starts nothing.
func New(cfg Config) *Planner { return &Planner{cfg: cfg, index: cfg.State} }

// With returns a Planner that asks other functions in place of those of Config. A transaction that also changes
// federations or providers passes functions that know them as they will be.
func (p *Planner) With(federation, providers func(*identity.Entry) []string) *Planner {
	next := *p
	next.cfg.Federation, next.cfg.Providers = federation, providers
	return &next
}

// AskingDatabases returns a Planner whose Judge connects to the databases in which a change revokes logins.
func (p *Planner) AskingDatabases() *Planner {
	next := *p
	next.asksDatabases = true
	return &next
}

// plan is the state of one call of the Planner.
type plan struct {
	*Planner
	view     *view.View
	now      time.Time
	caller   string    // the SPIFFE ID of a remote admin
	detailed bool      // gains and losses are wanted, and not only warnings
	whole    bool      // it is for files: it may read all entries, and counts no running workloads
	scopes   scope.Set // to which the caller is limited; nil: it is not
	Report             // of the current change

	// count asks all members. A change that is being made calls it only for a warning, so that a dead member delays
	// no ban and no deletion.
	count  func(aggregate.Query) aggregate.Counts
	dryRun bool // of a single change

	call         func() context.Context // returns that of the call; nil in a check, which deletes nothing
	searchedLeft time.Duration          // how much of leftSearchTime is used up

	definers *definers // nil: they are not judged

	surplusNamed map[string]bool // the entries that a check has named for one too many; nil: it is not a check

	// These are caches.
	slips     map[identity.Pattern]string // of misplacedStar
	matchedBy []identity.Selector         // the last search for entries
	matched   []*identity.Entry           // and its result
	teams     *teams                      // of judgeStranding
	kubeNames []string                    // of kubeClusterNames
	sources   *idindex.Index[string]      // of otherSources

	federating map[string]*idindex.Index[*identity.Entry] // of federatingWith, by trust domain

	guards          *secret.Policies                    // of staysGuarded
	shared          *sharedEntries                      // of findSharedEntries
	entries         *entryIndex                         // of indexEntries
	presenting      *idindex.Index[shift]               // of presentedBy
	indexedShifts   int                                 // in presenting
	callEnds        map[identity.Pattern][]*callEnd     // of presentedBy
	cachedShifts    int                                 // in callEnds
	denyingRules    *overlap.Index[*identity.Intention] // of denyRules
	anyDenyRule     *bool                               // of hasDenyRules
	denyingPolicies *overlap.Index[*secret.Policy]      // of denyPolicies
}

// newPlan returns a plan without changes, which examines the stored records.
func (p *Planner) newPlan() *plan {
	return &plan{Planner: p, view: view.New(p.index), now: p.cfg.Now()}
}

// judge returns the report of one of the view's changes. It is empty for a kind that this package does not know.
func (p *plan) judge(c view.Change) Report {
	p.Report = Report{}
	if old, next, ok := view.As[identity.Entry](c); ok {
		p.changeEntry(old, next)
	} else if old, next, ok := view.As[identity.Intention](c); ok {
		p.changeRule(old, next)
	} else if old, next, ok := view.As[secret.Policy](c); ok {
		p.changePolicy(old, next)
	} else if old, next, _ := view.As[identity.KubeCluster](c); next != nil {
		p.changeKubeCluster(old, next)
	} else if old != nil {
		p.deleteKubeCluster(old)
	} else if old, next, _ := view.As[identity.Agent](c); next != nil {
		p.banAgent(old)
	} else if old != nil {
		p.evictAgent(old)
	}
	p.refuseDroppedLimits(c)
	p.refuseEscapes(c)
	p.judgeStranding(c)
	p.judgeDefiners(c)
	return p.Report
}

func (p *plan) gain(format string, args ...any) {
	if p.detailed {
		p.Gain(format, args...)
	}
}

func (p *plan) lose(format string, args ...any) {
	if p.detailed {
		p.Lose(format, args...)
	}
}

func (p *plan) warn(kind Kind, name warning.Name, format string, args ...any) {
	// An allow that keeps an effect does what it says, so the deny beside it is no reason to refuse it.
	p.add(Warning{Kind: kind, Name: name, Text: sentence(format, args...), Inherited: name == warning.PartlyDenied})
}

// warnOf warns if there are any names. The format has one %s for them.
func (p *plan) warnOf(kind Kind, name warning.Name, format string, names []string) {
	if len(names) > 0 {
		p.warn(kind, name, format, Some(names))
	}
}

// restOn adds a record to the report's basis.
func (p *plan) restOn(kind, key string, revision uint64) {
	if r := (txn.Record{Kind: kind, Key: key, Revision: revision}); !slices.Contains(p.Basis, r) {
		p.Basis = append(p.Basis, r)
	}
}

// without returns the elements of a that b lacks.
func without[T comparable](a, b []T) []T {
	return slices.DeleteFunc(slices.Clone(a), func(x T) bool { return slices.Contains(b, x) })
}

// endsBefore compares two times of expiry, of which the zero time is the latest.
func endsBefore(a, b time.Time) bool { return !a.IsZero() && (b.IsZero() || a.Before(b)) }

func date(t time.Time) string { return t.UTC().Format(time.RFC3339) }

// ManagedWarning says that a change by hand will not last. Released commands compare this text with their own
// copy, so that --strict does not stop at it. It must therefore stay as it is.
func ManagedWarning(manager string) string {
	return "it is managed by " + manager + ", which puts it back as it was: change that instead"
}
