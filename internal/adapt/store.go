package adapt

import (
	"context"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/internal/state/anchor"
	"countersign.io/countersign/internal/state/epoch"
	"countersign.io/countersign/internal/state/stranded"
	"countersign.io/countersign/internal/state/txn"
)

// Store holds all methods of the store that server.State lacks. Those beyond State are for the packages under
// server/internal, and have no fallback. Writes must honour package txn.
type Store interface {
	State

	// for view and write
	MatchUpTo(sel []identity.Selector, limit int) []*identity.Entry
	GivenIDs(prefix string, limit int) []string
	AllAdminEntries() []*identity.Entry
	Scopes() []identity.Scope
	TryTxn(t *txn.Txn) (txn.Result, error)

	// for effects
	EntriesNamingAgent(id string) int

	// for scopes
	CreateScope(ctx context.Context, s identity.Scope) (identity.Scope, error)
	UpdateScope(ctx context.Context, s identity.Scope, ifRevision uint64) (identity.Scope, error)
	DeleteScope(ctx context.Context, name string) error
	Stranded() (map[string]stranded.Note, error)

	// for anchors
	RootHistory() ([]anchor.Certificate, error)
	RecordAuditHead(ctx context.Context, member, key string, after, head anchor.Head, lost bool) error
	AcknowledgeAuditLoss(ctx context.Context, log uint64, by, reason string) (anchor.Log, error)

	// for revocations
	DeleteRevocation(ctx context.Context, key string) error
	Migration() *identity.Migration

	// for accounts
	SetACMEContact(ctx context.Context, name, client string, contact []string) error

	// for sites
	ClusterName() revocation.Cluster
	AdoptRevocations(context.Context, []revocation.Record) error

	// for copies
	SecretEvents(name string) (put, destroyed uint64, err error)
	DestroySecretCopies(ctx context.Context, name string) error

	// for losses
	ReportLoss(ctx context.Context, l epoch.Loss) error

	// for joined
	RenewKubeCredential(ctx context.Context, name string, revision uint64, c identity.KubeCredential) error

	// for apply
	CreateACMEAccount(context.Context, identity.ACMEAccount) (identity.ACMEAccount, error)
	UpdateACMEAccount(context.Context, identity.ACMEAccount) (identity.ACMEAccount, error)
	RekeyACMEAccountAt(ctx context.Context, name string, b identity.ACMEBinding, keepClients bool,
		now time.Time) (identity.ACMEAccount, error)
	DeleteACMEAccount(ctx context.Context, name string, revision uint64) error
	JoinACMEAccount(ctx context.Context, name, keyID string, c identity.ACMEClient) error
	DeactivateACMEClient(ctx context.Context, name, client string) error
	RemoveACMEClient(ctx context.Context, name, client string) error
	ChangeACMEClientKey(ctx context.Context, name, oldKey string, c identity.ACMEClient) error
	SeeACMEClient(ctx context.Context, name, client string, now time.Time) error
	PutRoleBinding(ctx context.Context, b identity.RoleBinding, replace bool) (identity.RoleBinding, error)
	DeleteRoleBinding(ctx context.Context, name string) error
	PutProvider(ctx context.Context, p identity.Provider, replace bool) (identity.Provider, error)
	DeleteProvider(ctx context.Context, name string) error
	EntriesByAge() []*identity.Entry
	ReadTogether(read func()) (revision uint64)
	CommitTxn(ctx context.Context, t *txn.Txn) (txn.Result, error)
}

// StoreOf returns nil for an older state. A server then has none of the services that need a Store.
func StoreOf(given any) Store { return or[Store](given, nil) }

// Ours marks the state of a member of this module, every one of whose writes names a caller.
type Ours interface{ NamesCallers() }

// IsOurs is false for the state of an outside program, even if that is a Store.
func IsOurs(given any) bool { return or[Ours](given, nil) != nil }
