package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/diagnostics"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/admin/adminapi"
	"countersign.io/countersign/server/admin/apply"
	"countersign.io/countersign/server/admin/impact"
	"countersign.io/countersign/server/admin/login"
	"countersign.io/countersign/server/admin/scopes"
	"countersign.io/countersign/server/admin/search"
	"countersign.io/countersign/server/audit/anchors"
	"countersign.io/countersign/server/audit/export"
	"countersign.io/countersign/server/authority"
	"countersign.io/countersign/server/authority/downstreams"
	"countersign.io/countersign/server/authority/migration"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/cluster/backupkeys"
	"countersign.io/countersign/server/cluster/clock"
	"countersign.io/countersign/server/cluster/dataloss"
	"countersign.io/countersign/server/cluster/membership"
	"countersign.io/countersign/server/identities/acmeaccounts"
	"countersign.io/countersign/server/identities/admission"
	"countersign.io/countersign/server/identities/federations"
	"countersign.io/countersign/server/identities/issuance"
	"countersign.io/countersign/server/identities/providers"
	"countersign.io/countersign/server/identities/push"
	"countersign.io/countersign/server/identities/revocations"
	"countersign.io/countersign/server/kube/kubejoin"
	"countersign.io/countersign/server/kube/owncluster"
	"countersign.io/countersign/server/mesh/directory"
	"countersign.io/countersign/server/mesh/intentions"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/server/secrets/databases"
	"countersign.io/countersign/server/secrets/secretcache"
	"countersign.io/countersign/server/secrets/secretholders"
	"countersign.io/countersign/server/secrets/transit"
)

// Config is what a Server needs. Federation, Home and ACME are optional. In Self, Now defaults to
// time.Now and MaxStaleness to X509TTL.
type Config struct {
	peers.Self
	Ports
	Issuing
	Disk
	State   State
	Cluster peers.Cluster
	CA      *ca.CA // must refuse the IDs that have power in SPIRE during a migration
	// Audit records every decision before it takes effect. A decision that cannot be recorded is not carried out.
	Audit      Audit
	Authority  Authorities
	Sealing    membership.Sealing
	Federation federations.Settings
	Home       owncluster.Settings
	ACME       ACME

	// NodeVerifiers turn on kinds of node attestation besides join tokens and Kubernetes tokens. They are optional.
	NodeVerifiers []node.Verifier
	// Checks are further parts of countersign check, which the owner of the Server implements.
	Checks []checks.Runnable
	// Development is for countersign dev. It drops the notices and warnings that only matter in production.
	Development bool
	// FetchExports is optional. It is that of directory.Config.
	FetchExports func(ctx context.Context, f identity.Federation, cluster, have string) (*imports.Catalog, error)
	// Debug is optional. It is what countersign debug saves besides the profiles.
	Debug diagnostics.Source
	// OpenDatabase is optional. It is databases.Config.Open.
	OpenDatabase func(ctx context.Context, t dblogin.Target, password string) (databases.Session, error)
	// Probes is optional.
	Probes Probes
}

// ACME says how this member serves ACME accounts.
type ACME = acmeaccounts.Settings

// Authorities says how authorities are made and replaced. See authority.Config and authority.GatesConfig.
type Authorities struct {
	authority.KeySettings
	// ConnectUpstream is upstream.Countersign.Connect, if Upstream is another cluster. Its revocations come that way.
	ConnectUpstream func(context.Context, func(grpc.ClientConnInterface) error) error

	Upstream     authority.Upstream
	Rotating     authority.Rotating
	Settle       time.Duration
	PublishAhead func(identity.AuthorityKind) time.Duration
	Uploaded     func(keyID string) (time.Duration, error)
	KubeletsNeed func(kind identity.AuthorityKind, key string) (time.Duration, error)
	Holders      Holders
	Names        authority.Names
}

// Holders describes the ACME hosts and OIDC consumers that fetch the keys.
type Holders = rollout.Settings

// Ports says where calls arrive and who may make them.
type Ports struct {
	// These come from an rpc.Listener. Without Admins and Candidates, admins are served only on the socket.
	Agents, Guests, Admins, Candidates net.Listener
	Admin                              net.Listener // from rpc.ListenAdmin
	// AdminRoles names the admins of this member's configuration, in addition to those that entries make.
	AdminRoles map[spiffeid.ID]identity.AdminRole
	Limits     rpc.Limits
	Timer      rpc.Timer // is told how long calls took; may be nil

	operator func(uid uint32) bool // lets tests choose who may use the Admin socket
}

// Issuing holds the settings for agents and workloads. Only Pods and Verifier are required.
type Issuing struct {
	Pods              Pods
	Verifier          *kube.Verifier // the one behind Pods, which Run runs
	X509TTL, JWTTTL   time.Duration  // the CA's default lifetimes; 0: the defaults of package identity
	ForgetAgentsAfter time.Duration  // see presence.Config
	MeshCluster       string         // see directory.Config
	WIT               bool           // sign WIT-SVIDs
	MaxSecretTTL      time.Duration  // see secrets.Config
}

// Disk gives access to what this member stores outside the replicated state.
type Disk struct {
	// Keep saves the state's authorities and members, which this member needs after a restart before it has its state
	// again. One goroutine calls it after each change, and again after an error.
	Keep func() error
	// IssuedUntil and KeepIssued are Until and Keep of livesvids.Config.
	IssuedUntil map[string]time.Time
	KeepIssued  func(map[string]time.Time) error
	Clock       clock.Source
	Backup      func(ctx context.Context, w io.Writer) error // see export.Config
	// BackupWithKey is Save of backupkeys.Service.
	BackupWithKey func(ctx context.Context, w io.Writer, key []byte) error
	// BackupStored is told the revision of a backup that a client has stored. It may be nil.
	BackupStored func(revision uint64)
	// BackupKey is that of adminapi.Config.
	BackupKey func() string
	// IsSealKey is that of backupkeys.Service.
	IsSealKey func(ctx context.Context, key []byte) bool
	// Degraded reports problems outside this package, such as failing backups.
	Degraded func() []string

	// WithoutEpochs lets tests leave out Clock.Keep, so that only they write to the state.
	WithoutEpochs bool
}

// State is this member's copy of the replicated state, with the commands that change it. Each service declares the
// methods that it uses beyond those of state.Reader, whose rules apply to all reads.
//
// A command must be safe for concurrent use. It must return only after reads on this member show its change, and must
// wrap identity.ErrUnavailable when there is no leader.
type State interface {
	state.Reader
	access.State
	acmeaccounts.Store
	admission.State
	anchors.State
	apply.State
	authority.State
	backupkeys.State
	presence.State
	clock.State
	secretcache.State
	secretholders.State
	databases.State
	effects.State
	impact.State
	issuance.State
	kubejoin.State
	dataloss.State
	membership.State
	migration.Store
	adminapi.State
	adminapi.TokenStore
	federations.State
	login.Store
	providers.Store
	revocations.State
	intentions.State
	scopes.State
	secrets.State
	downstreams.State
	transit.State
	write.State
	// Watch calls f with a Reset at once, and then with every change, in order, once reads show it. It returns when ctx
	// ends.
	Watch(ctx context.Context, f func([]identity.Change)) error
}

// Pods verifies the tokens of pods and watches the pods. *kube.Verifier implements it.
type Pods interface {
	authn.PodWatch
	directory.Kube
	issuance.Pods
	adminapi.Pods
	push.Pods
	// SameKeys is that of kubejoin.Config.
	SameKeys(*identity.KubeCluster) string
	// SetInterest sets the labels and owners that entries name, by kube cluster.
	SetInterest(map[string]identity.Interest)
	// Run reports each pod that ends or whose facts change, until ctx ends.
	Run(ctx context.Context, events kube.Events) error
}

// Audit is the audit log. *audit.Log implements it.
type Audit interface {
	anchors.Files
	rpc.Audit
	export.Audit
	search.Audit
	// Ready returns why nothing can be recorded now, or nil.
	Ready() error
}

// checkRequired names all required fields that are not set. The services check their own settings.
func (c *Config) checkRequired() error {
	var errs []error
	need := func(ok bool, name string) {
		if !ok {
			errs = append(errs, fmt.Errorf("%w: %s is not set", identity.ErrInvalid, name))
		}
	}
	need(!c.TrustDomain.IsZero(), "TrustDomain")
	need(c.MemberID != "", "MemberID")
	need(c.Level > 0, "Level")
	need(c.Agents != nil && c.Guests != nil && c.Admin != nil, "Agents, Guests or Admin")
	need(c.CA != nil, "CA")
	need(c.State != nil, "State")
	need(c.Pods != nil, "Pods")
	need(c.Verifier != nil, "Verifier")
	cl := c.Cluster
	need(cl.Staleness != nil && cl.Members != nil && cl.Health != nil && cl.AddMember != nil &&
		cl.RemoveMember != nil && cl.TransferLeader != nil && cl.ReadBarrier != nil, "Cluster")
	need(cl.Diverged != nil, "Cluster.Diverged")
	need(c.Compromised != nil, "Compromised")
	need(c.Sealing.Seal != nil && c.Authority.Open != nil && c.Sealing.Keyring != nil && c.Keep != nil,
		"Seal, Open, Keyring or Keep")
	need(c.Clock.Keep != nil || c.WithoutEpochs, "Clock.Keep")
	need(c.KeepIssued != nil, "KeepIssued")
	need(c.IsSealKey != nil, "IsSealKey")
	need(c.Audit != nil, "Audit")
	need(c.Log != nil, "Log")
	return errors.Join(errs...)
}
