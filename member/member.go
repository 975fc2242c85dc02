// Package member runs one member of the CA cluster. It opens the data folder, bootstraps or joins a cluster, wires
// the store, Raft, the CA, the audit log and the server together, and shuts them down in order. Start reading at serve.
//
// The parts that need no running member are subpackages: datadir, backups, sealkey, control and public.
//
// This package is kept working, but is not meant for new programs.
package member

import (
	"context"
	"crypto"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/ca/kmskey"
	"countersign.io/countersign/config"
	"countersign.io/countersign/dbcreds"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/distrust"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/keys/vault"
	"countersign.io/countersign/internal/origins"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/resolve"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/internal/simulated"
	"countersign.io/countersign/internal/telemetry/diagnostics"
	"countersign.io/countersign/internal/telemetry/health"
	"countersign.io/countersign/internal/telemetry/loglevel"
	"countersign.io/countersign/internal/telemetry/stall"
	"countersign.io/countersign/internal/telemetry/trace"
	"countersign.io/countersign/member/backups"
	"countersign.io/countersign/member/control"
	"countersign.io/countersign/member/datadir"
	"countersign.io/countersign/member/internal/levelhold"
	"countersign.io/countersign/member/internal/publish"
	"countersign.io/countersign/member/public"
	"countersign.io/countersign/mesh/webhook"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/authority"
	"countersign.io/countersign/server/clock"
	"countersign.io/countersign/server/databases"
	"countersign.io/countersign/server/mtls"
	"countersign.io/countersign/server/peers"
	"countersign.io/countersign/store"
)

// member holds one member's parts in the order in which they are made. close undoes them in reverse.
type member struct {
	c         *config.Server
	log       *slog.Logger
	level     *loglevel.Switch
	tracer    *trace.Tracer
	version   string
	td        spiffeid.TrustDomain
	tcp       net.Listener
	health    net.Listener
	home      *kube.Home // nil: none is configured
	rival     chan error // another cluster was begun in this one's place
	data      *datadir.Dir
	store     *store.Store
	ca        *ca.CA
	pods      *kube.Verifier
	audit     *audit.Log
	tls       mtls.Config
	port      *server.Listener
	admin     net.Listener
	node      *raft.Node
	server    *server.Server
	public    *public.Ports
	backups   *backups.Schedule  // nil: none are configured
	publisher *publish.Publisher // nil without oidc.publish
	webhook   *webhook.Webhook   // nil: the mesh is off
	closers   []io.Closer

	quickRotation bool // Options.QuickRotation

	// The simulation replaces these: see moveTo.
	bind         func(network, address string) (net.Listener, error)
	bindAdmin    func(path string) (net.Listener, error)
	highestLevel uint32
	openDatabase func(context.Context, dbcreds.Target, string) (databases.Session, error) // nil: with the drivers

	connectUpstream func(context.Context, func(grpc.ClientConnInterface) error) error // nil: it is no cluster

	origins          *origins.Policy
	dialer           resolve.Dialer // to other members
	compromised      distrust.List
	savedRevocations *revocation.Set // guarded by savingKnown
	holdsLevelSince  time.Time       // set before raft starts
	backedUp         atomic.Uint64   // see noteBackup
	notingBackup     sync.Mutex
	timings          *timings
	debug            diagnostics.Source
	copies           atomic.Pointer[[]peers.SavedCopy] // of a diverged state; set before raft starts
	savingKnown      sync.Mutex                        // guards savedRevision
	vaultPort        vaultPort
	acmePort         acmePort
	controlFaults    control.Faults
	savedRevision    uint64 // revision of what was written last into authorities.json; saveKnown's
	refusals         refusals
	peerKeys         peerKeys
	hooks            hooks
	tap              func(net.Conn) net.Conn // lets a test read raft's connections inside TLS
	openKMS          func(ctx context.Context, uri string, public crypto.PublicKey) (*kmskey.Key, error)
	started          time.Time
	nodeVerifiers    []node.Verifier
	serving          atomic.Pointer[server.Server] // set once there is one: health is asked for before
	forming          atomic.Pointer[former]        // while it looks for its cluster
	kekWait          atomic.Pointer[string]        // why it waits for its key-encryption key to start
	upstreamVault    *vault.Client                 // of ca.upstream.vault; nil: there is none
	kek              kekMonitor
	disk             *diskSpace
	keyCalls         stall.Monitor // calls to an HSM or a KMS
	kekCheckInterval time.Duration // between two tries of the key-encryption key
}

// Options are what Run needs besides the configuration.
type Options struct {
	Version string // of the program
	Log     *slog.Logger
	Level   *loglevel.Switch // of Log; nil: its level is fixed
	Tracer  *trace.Tracer    // nil: no traces
	Ready   func()           // if set, it is called once the member can issue
	// Notifier, if not nil, tells the service manager what /ready says.
	Notifier *health.Notifier
	// QuickRotation is for countersign dev; see authority.Rotating.Quick.
	QuickRotation bool
}

// Run runs a member until ctx ends or the member fails. A member whose state has diverged is closed and opened again,
// which rebuilds the state and leaves nothing of the old one in memory.
func Run(ctx context.Context, c *config.Server, o Options) error {
	var current atomic.Pointer[member]
	current.Store(newMember(c, o.Log))
	// The notifier outlasts a rebuild, because systemd kills a service that has announced its stop.
	var notifier sync.WaitGroup
	defer notifier.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	notifier.Go(func() {
		o.Notifier.Watch(ctx, func() error { return current.Load().ready() },
			func() []string { return current.Load().healthWarnings() })
	})
	if o.Ready != nil {
		o.Ready = sync.OnceFunc(o.Ready)
	}
	for {
		m := current.Load()
		m.version, m.level, m.tracer, m.quickRotation = o.Version, o.Level, o.Tracer, o.QuickRotation
		m.moveTo(simulated.MachineOf(ctx))
		err := m.serve(ctx, o.Ready)
		if !errors.Is(err, raft.ErrDiverged) || ctx.Err() != nil {
			return err
		}
		o.Log.Warn("restarting this member to rebuild its state", "reason", err)
		current.Store(newMember(c, o.Log))
	}
}

// wallClock returns the time without Go's monotonic reading, which would hide from its callers that the clock was set.
func wallClock() time.Time { return time.Now().Round(0) }

func newMember(c *config.Server, log *slog.Logger) *member {
	return &member{
		disk: newDiskSpace(c.DataDir),
		c:    c, log: log, hooks: newHooks(), started: time.Now(), rival: make(chan error, 1),
		refusals: refusals{self: c.Name}, openKMS: kmskey.Open, kekCheckInterval: kekCheckInterval,
		timings: newTimings(), origins: origins.New(c.SharedPrefixes(), log),
		bind: net.Listen, bindAdmin: server.ListenAdmin, highestLevel: store.Level,
	}
}

func (m *member) serve(ctx context.Context, ready func()) (err error) {
	c, log := m.c, m.log
	defer func() { err = errors.Join(err, m.close()) }()
	if err := m.listen(); err != nil {
		return err
	}
	for _, f := range CertificateFiles(c) {
		input.WarnOfDamage(log, f.Setting, f.Path)
	}
	// Joining, and replaying a long log, take their time: the member is live meanwhile, and says that it is not ready.
	metricsHandler, err := m.metrics()
	if err != nil {
		return err
	}
	m.run(ctx, func(ctx context.Context) error {
		return health.Serve(ctx, m.health, m.ready, metricsHandler, m.healthWarnings)
	})
	m.startWebhook(ctx)
	if err := m.open(ctx); err != nil {
		return err
	}
	// The port serves the others before raft starts, and until it has ended: they need it to agree that we leave.
	m.run(context.WithoutCancel(ctx), m.port.Run)
	if err := m.replicate(ctx); err != nil {
		return err
	}
	if err := m.checkNotCloned(ctx); err != nil {
		return err
	}
	if err := m.connectVaultPort(); err != nil {
		return err
	}
	if err := m.connectACMEPort(); err != nil {
		return err
	}
	m.run(context.WithoutCancel(ctx), m.public.Run)
	m.serving.Store(m.server)
	shutdown := ctx
	ctx, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		defer stop()
		select {
		case <-shutdown.Done():
			m.leave(ctx)
		case <-ctx.Done():
		}
		return nil
	})
	g.Go(func() error { return m.rejoinIfRemoved(ctx) })
	g.Go(func() error { return m.server.Run(ctx) })
	g.Go(func() error { return m.store.Run(ctx) })
	g.Go(func() error { return m.node.Run(ctx) })
	g.Go(func() error { m.learnPeerKeys(ctx); return nil })
	g.Go(func() error { m.restoreRevocations(ctx); return nil })
	g.Go(func() error { m.monitorKEK(ctx); return nil })
	g.Go(func() error {
		m.node.Leadership(ctx, func(ctx context.Context) {
			var wg sync.WaitGroup
			defer wg.Wait()
			wg.Go(func() { m.runControllers(ctx) })
			wg.Go(func() { m.pinKeys(ctx, m.store.Writer(m.node)) })
			wg.Go(func() { m.afterRecovery(ctx, m.store.Writer(m.node)) })
			if err := m.server.RunLeader(ctx); err != nil {
				log.Error("the leader's background tasks stopped with an error", "error", err)
			}
		})
		return nil
	})
	g.Go(func() error {
		select {
		case err := <-m.rival:
			return err
		case <-ctx.Done():
			return nil
		}
	})
	if m.backups != nil {
		g.Go(func() error { return m.backups.Run(ctx) })
		g.Go(func() error { m.backUpRevocations(ctx); return nil })
	}
	if m.publisher != nil {
		g.Go(func() error { m.publisher.Run(ctx); return nil })
		g.Go(func() error { m.wakePublisher(ctx); return nil })
	}
	if ready != nil {
		g.Go(func() error { return m.whenReady(ctx, ready) })
	}
	log.Info("member started", "name", c.Name, "trust_domain", c.TrustDomain, "address", m.port.Addr().String(),
		"version", m.version)
	return g.Wait()
}

// close closes the member's parts in the reverse order of their creation.
func (m *member) close() (err error) {
	for _, c := range slices.Backward(m.closers) {
		err = errors.Join(err, c.Close())
	}
	return err
}

type closerFunc func() error

func (f closerFunc) Close() error { return f() }

// run runs f until ctx ends or the member closes.
func (m *member) run(ctx context.Context, f func(context.Context) error) {
	ctx, stop := context.WithCancel(ctx)
	done := make(chan error, 1)
	go func() { done <- f(ctx) }()
	m.closers = append(m.closers, closerFunc(func() error { stop(); return <-done }))
}

// listen binds the ports and the socket. It runs first, so that a conflict is reported before anything is changed or a
// join token is spent.
func (m *member) listen() error {
	c := m.c
	var err error
	if m.nodeVerifiers, err = nodeVerifiers(c); err != nil {
		return err
	}
	if err := m.listenTCP(); err != nil {
		return err
	}
	if err := durable.MakeDirs(filepath.Dir(c.AdminSocket), 0o755); err != nil {
		return fmt.Errorf("making the folder of admin_socket: %w", err)
	}
	if m.admin, err = m.bindAdmin(c.AdminSocket); err != nil {
		return err
	}
	m.closers = append(m.closers, ignoreClosed(m.admin))
	return m.listenPublic()
}

func (m *member) listenTCP() (err error) {
	c := m.c
	if m.tcp, err = m.bind("tcp", c.Listen); err != nil {
		return fmt.Errorf("listening (listen: %s): %w: stop the process that uses the port, or name another port",
			c.Listen, err)
	}
	m.closers = append(m.closers, ignoreClosed(m.tcp))
	if m.health, err = m.bind("tcp", c.Health); err != nil {
		return fmt.Errorf("listening for health (health: %s): %w: stop the process that uses the port, "+
			"or name another port",
			c.Health, err)
	}
	m.closers = append(m.closers, ignoreClosed(m.health))
	return nil
}

func (m *member) listenPublic() (err error) {
	c := m.c
	m.public, err = public.Listen(public.Config{
		Server: c, Log: m.log, VaultAPI: &m.vaultPort, Origins: m.origins, Listen: m.bind,
		ACMEServer: &m.acmePort, ACMECertificate: m.acmeCertificate, Exports: m.exportsHandler(),
		// The store and the CA do not exist yet. They will before the ports are served.
		Bundle: func() *identity.Bundle { return m.store.WorkloadBundle() },
		Stale:  func() bool { return m.node.Staleness() > c.MaxStaleness },
		SVID:   func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return m.ca.EndpointCertificate() },
	})
	if err != nil {
		return err
	}
	m.closers = append(m.closers, m.public)
	return nil
}

// open makes the parts that need no other member, except to join.
func (m *member) open(ctx context.Context) error {
	c := m.c
	var err error
	if m.home, err = m.newHome(); err != nil {
		return err
	}
	var f *former
	if c.Kubernetes.Forms() {
		if f, err = newFormer(c, m.home, m.version, m.log); err != nil {
			return err
		}
		m.forming.Store(f)
	}
	if m.data, err = m.openDataDir(ctx, f); err != nil {
		return err
	}
	m.forming.Store(nil)
	m.closers = append(m.closers, m.data)
	m.td = m.data.TrustDomain
	m.kek.try = m.checkKeyring
	if m.data.Vault != nil {
		m.run(context.WithoutCancel(ctx), m.data.Vault.Run)
	}
	if err := m.data.OpenMemberKey(m.log); err != nil {
		return err
	}
	if m.store, err = store.Open(store.Config{Dir: m.data.File("state"), TrustDomain: m.td, Log: m.log}); err != nil {
		return err
	}
	m.closers = append(m.closers, m.store)
	if m.ca, err = ca.New(ca.Config{
		TrustDomain: m.td, MemberName: c.Name, X509TTL: c.X509TTL, JWTTTL: c.JWTTTL, JWTIssuer: c.OIDC.Issuer,
		BasisAudience: m.c.VaultAPI.AudienceIn(m.td.Name()),
		MemberKey:     m.data.MemberKey.Private, NameConstraint: c.CA.NameConstraint, Now: m.hooks.now, Log: m.log,
		CheckX509ID: m.store.CheckNoPowerInSPIRE, Mark: m.markSVID, Stamp: m.store.Stamp,
	}); err != nil {
		return err
	}
	if err := m.openAudit(); err != nil {
		return err
	}
	m.run(context.WithoutCancel(ctx), m.audit.Run) // it outlives what is recorded in it
	if err := m.loadKnown(); err != nil {
		return err
	}
	if m.pods, err = kube.New(kube.Config{Log: m.log, Now: m.hooks.now, OpenToken: m.openKubeToken}); err != nil {
		return err
	}
	m.tls = mtls.Config{
		TrustDomain: m.td, Certificate: m.certificate, Bundle: m.store.Bundle, Authorities: m.store.Authorities,
		MemberKeys: m.memberKeys, Now: m.hooks.now,
	}
	m.port, err = server.NewListener(server.ListenConfig{
		TCP: m.tcp, TLS: mtls.Server(m.tls), Downstream: m.isDownstream, Admin: m.isAdmin, Log: m.log,
		Session: m.hasSession, Origins: m.origins, Starting: m.isStarting,
	})
	return err
}

// loadKnown loads the saved trust into the store and the CA. They need it while the state is missing or older.
func (m *member) loadKnown() error {
	known, err := m.data.LoadKnown(m.log.Error)
	if err != nil {
		return err
	}
	m.store.Know(known)
	if err := m.compromised.Load(m.data.File(distrust.FileName)); err != nil {
		return err
	}
	if err := m.loadRevocations(); err != nil {
		return err
	}
	if all := m.store.Authorities(); len(all) > 0 {
		if err := m.ca.SetAuthorities(all, m.openKey); err != nil { // /ready says so, too
			m.log.Warn("this member starts without a usable authority, and cannot sign yet: trying again",
				"error", err)
		}
	}
	return nil
}

// saveKnown writes the state's trust to disk. A crash before that costs little: the others recognize this member by its
// lasting key.
func (m *member) saveKnown() (err error) {
	m.savingKnown.Lock()
	defer m.savingKnown.Unlock()
	listErr := errors.Join(m.compromised.Save(m.data.File(distrust.FileName)), m.saveRevocations())
	defer func() { err = errors.Join(err, listErr) }() // the authorities are saved regardless
	known := m.store.Known()
	if known.Revision == m.savedRevision {
		return nil
	}
	if err := m.data.SaveKnown(known); err != nil {
		return err
	}
	m.savedRevision = known.Revision
	return nil
}

// certificate returns this member's certificate from an authority or, failing that, the self-signed one, which only
// members recognize.
func (m *member) certificate() (*tls.Certificate, error) {
	if c, err := m.ca.MemberCertificate(); err == nil {
		return c, nil
	}
	return m.data.MemberKey.SelfSigned, nil
}

// replicatedState gives the server all reads and commands of the store.
type replicatedState struct {
	*store.Store
	*store.Writer
}

// NamesCallers implements adapt.Ours.
func (replicatedState) NamesCallers() {}

// completeState is all that the services need. What the server gets must be converted to it, so that the build fails if
// the store lacks a method or a wrapper hides one.
type completeState interface {
	server.State
	adapt.Store
	adapt.Ours
}

// replicate starts raft, and makes what writes through it.
func (m *member) replicate(ctx context.Context) error {
	c := m.c
	err := m.loadSavedCopies()
	if err != nil {
		return err
	}
	m.holdsLevelSince, err = levelhold.Since(m.data.File("hold.json"), c.Cluster.HoldLevel,
		levelhold.Program{Release: m.version, Level: m.highestLevel}, m.hooks.now().UTC())
	if err != nil {
		m.log.Warn("cannot record since when the level is held: check may remind of it at the wrong time", "error", err)
	}
	m.node, err = raft.Open(raft.Config{
		ID: c.Name, Address: c.Advertise, Dir: m.data.File("raft"), Machine: m.store, Listener: m.port.Raft(),
		Dial: m.dial,
		Peer: func(c net.Conn) string { return mtls.PeerMember(m.td, c) }, Info: m.info, Check: store.Check,
		Peers: c.Cluster.Peers, RemoveDeadAfter: max(0, c.Cluster.RemoveDeadAfter), Bootstrap: m.data.Bootstrapped(),
		Log:         m.log,
		DivergedDir: m.data.File(divergedDir), SaveWithCopy: m.completeCopy, Rebuilt: m.afterRebuild,
		SnapshotThreshold: m.hooks.snapshotThreshold, SnapshotInterval: m.hooks.snapshotInterval,
		TrailingLogs: m.hooks.trailingLogs, Proposed: m.timings.proposed, Applied: m.timings.applied,
		Impaired: m.impaired, Witness: m.data.File("applied"), BeforeAppend: m.beforeWrite,
		// An election must not take longer than members may be stale.
		MaxHeartbeatTimeout: min(raft.DefaultMaxHeartbeatTimeout, c.MaxStaleness/2),
	})
	if err != nil {
		return err
	}
	m.closers = append(m.closers, m.node)
	if err := m.data.MarkStarted(); err != nil {
		return err
	}
	if m.node.Agreement().Rebuilding { // earlier backups may be of the discarded history
		if err := m.data.SaveBackupRevision(0); err != nil {
			return err
		}
	}
	m.backedUp.Store(m.data.BackupRevision())
	up, err := m.upstream(ctx)
	if err != nil {
		return err
	}
	fed, fetchExports, err := m.federation()
	if err != nil {
		return err
	}
	seen := m.data.LastSeen(m.log)
	m.server, err = server.New(server.Config{
		Self: peers.Self{
			TrustDomain: m.td, MemberID: c.Name, Version: m.version, Level: m.highestLevel,
			MaxStaleness: c.MaxStaleness, Now: m.hooks.now, Log: m.log, LogLevel: m.level, Tracer: m.tracer,
			Compromised: &m.compromised, Key: m.data.MemberKey.Public,
		},
		Ports: server.Ports{
			Agents: m.port.Agents(), Guests: m.port.Guests(), Admins: m.port.Admins(), Candidates: m.port.Candidates(),
			Admin: m.admin, AdminRoles: m.adminRoles(), Timer: m.timings.work,
			Limits: server.Limits{Origins: m.origins},
		},
		Issuing: server.Issuing{
			Pods: m.pods, X509TTL: c.X509TTL, JWTTTL: c.JWTTTL, ForgetAgentsAfter: max(0, c.Cluster.ForgetAgentsAfter),
			MeshCluster: c.Kubernetes.MeshCluster(), WIT: c.Drafts.WIT,
		},
		NodeVerifiers: m.nodeVerifiers,
		Nodes:         replicatedState{m.store, m.store.Writer(m.node)},
		Providers:     server.Providers{Store: replicatedState{m.store, m.store.Writer(m.node)}, Verifier: m.pods},
		ACME:          m.acmeSettings(),
		Migration:     replicatedState{m.store, m.store.Writer(m.node)},
		Disk: server.Disk{
			Keep: m.saveKnown, IssuedUntil: m.data.IssuedUntil(m.log), KeepIssued: m.data.SaveIssued,
			Clock:  clock.Source{Seen: seen, Keep: m.data.SaveTime, Recovered: m.data.RecoveryPending()},
			Backup: m.saveRequested, BackupStored: m.backupStored, Degraded: m.degraded,
		},
		Authority: server.Authorities{
			KeySettings: authority.KeySettings{
				Open: m.openKey, X509Key: m.x509Key(), NewX509Key: m.newX509Key(), AuthorityTTL: c.CA.TTL,
				JWTAlgorithm: c.CA.JWTAlgorithm, NameConstraint: c.CA.NameConstraint,
			},
			Upstream: up, PublishAhead: m.publishAhead, Uploaded: m.newPublisher(),
			Settle: c.CA.Settle, ConnectUpstream: m.connectUpstream,
			Holders: server.Holders{
				ACMEFetchTime: c.ACMEServer.PublishAhead,
				OIDCIssuer:    c.OIDC.Issuer, OIDCFetchTime: m.publishAhead(identity.AuthorityJWT),
			},
			Rotating: authority.Rotating{
				Enabled: true, Manual: c.CA.Rotation == config.RotationManual, Quick: m.quickRotation,
			},
		},
		State:   completeState(replicatedState{m.store, m.store.Writer(m.node)}),
		Cluster: m.cluster(), CA: m.ca, Audit: m.audit,
		Sealing: m.sealing(), Federation: fed, FetchExports: fetchExports, Home: m.homeConfig(),
		Checks:       m.checks(),
		OpenDatabase: m.openDatabase,
		Debug:        m.debug,
	})
	if b := c.Backup; err == nil && b.Dir != "" {
		var at backups.Location
		if at, err = backups.Locate(b); err == nil {
			m.backups = backups.NewSchedule(backups.ScheduleConfig{
				Location: at, Member: c.Name, Every: b.Every, Keep: b.Keep, MaxCovered: m.backedUp.Load(),
				Save: m.saveBackup, Record: m.recordBackup, Log: m.log,
			})
		}
	}
	return err
}

// ignoreClosed closes a listener that its user may have closed already.
func ignoreClosed(l net.Listener) io.Closer {
	var once sync.Once
	return closerFunc(func() (err error) {
		once.Do(func() {
			if err = l.Close(); errors.Is(err, net.ErrClosed) {
				err = nil
			}
		})
		return err
	})
}
