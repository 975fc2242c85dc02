// Package member runs one member of the CA cluster. It opens the data folder, bootstraps or joins a cluster, wires
// the store, Raft, the CA, the audit log and the server together, and shuts them down in order. Start reading at serve.
//
// The parts that need no running member are subpackages: datadir, backups, sealkey, control and public.
package member

import (
	"cmp"
	"context"
	"crypto"
	"errors"
	"io"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/ca/kmskey"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/keys/hsm"
	"countersign.io/countersign/internal/keys/vault"
	"countersign.io/countersign/internal/network/origins"
	"countersign.io/countersign/internal/network/resolve"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/telemetry/diagnostics"
	"countersign.io/countersign/internal/telemetry/health"
	"countersign.io/countersign/internal/telemetry/loglevel"
	"countersign.io/countersign/internal/telemetry/stall"
	"countersign.io/countersign/internal/telemetry/trace"
	"countersign.io/countersign/mesh/webhook"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/authority"
	"countersign.io/countersign/server/calls/mtls"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/member/backups"
	"countersign.io/countersign/server/member/control"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/server/member/internal/publish"
	"countersign.io/countersign/server/member/public"
	"countersign.io/countersign/server/member/simulated"
	"countersign.io/countersign/server/secrets/databases"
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
	port      *rpc.Listener
	admin     net.Listener
	node      *raft.Node
	server    *server.Server
	public    *public.Ports
	backups   *backups.Schedule  // nil: none are configured
	publisher *publish.Publisher // nil without oidc.publish
	mounts    *publish.Mounts
	webhook   *webhook.Webhook // nil: the mesh is off
	tasks     task.Supervisor
	closers   []io.Closer

	quickRotation bool   // Options.QuickRotation
	development   bool   // Options.Development
	configPath    string // empty if c was not read from a file

	checkTraces func(config.Traces) error // Options.CheckTraces

	// The simulation replaces these: see moveTo.
	bind         func(network, address string) (net.Listener, error)
	bindAdmin    func(path string) (net.Listener, error)
	highestLevel uint32
	openDatabase func(context.Context, dblogin.Target, string) (databases.Session, error) // nil: with the drivers
	dialKube     func(ctx context.Context, network, address string) (net.Conn, error)     // nil: as client-go does

	simulatedUptime   func() time.Duration // nil: the kernel's
	simulatedUpstream authority.Upstream   // nil: the configured one

	connectUpstream func(context.Context, func(grpc.ClientConnInterface) error) error // nil: it is no cluster

	origins          *origins.Policy
	dialer           resolve.Dialer // to other members
	compromised      distrust.List
	savedRevocations *revocation.Set // guarded by savingKnown
	upgradedAt       time.Time       // set before raft starts
	backedUp         atomic.Uint64   // see noteBackup
	notingBackup     sync.Mutex
	firstKeyFile     string // see sealkey.FirstBackupKey; set before raft starts
	copyingBackupKey sync.Mutex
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
	pins             hsm.Guard // for the keys that are opened more than once
	started          time.Time
	nodeVerifiers    []node.Verifier
	machineRoots     string                        // the rootsDigest of x509pop.ca_file at the start
	serving          atomic.Pointer[server.Server] // set once there is one: health is asked for before
	forming          atomic.Pointer[former]        // while it looks for its cluster
	kekWait          atomic.Pointer[string]        // why it waits for its seal key to start
	newCAWait        atomic.Pointer[string]        // why it waits instead of creating a CA
	upstreamVault    *vault.Client                 // of ca.upstream.vault; nil: there is none
	disk             *diskSpace
	keyCalls         stall.Monitor // calls to an HSM or a KMS

	probes      probe.Monitor
	probed      probedKeys
	tryUpstream func(context.Context) (roots [][]byte, err error)                    // set by upstream
	fetchBundle func(context.Context, identity.Federation) (*identity.Bundle, error) // set by federation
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
	// ConfigPath is the file that the configuration was read from, if any.
	ConfigPath string
	// CheckTraces, if not nil, validates the settings of traces, which the program uses before it calls Run.
	CheckTraces func(config.Traces) error
	// QuickRotation is for countersign dev; see authority.Rotating.Quick.
	QuickRotation bool
	// Development is for countersign dev. The member trusts its clock, and gives no advice for production.
	Development bool
	// Listen, if not nil, opens the member's TCP ports in place of net.Listen.
	Listen func(network, address string) (net.Listener, error)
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
		m.configPath, m.checkTraces = o.ConfigPath, o.CheckTraces
		m.development = o.Development
		if o.Listen != nil {
			m.bind = o.Listen
		}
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
		disk: newDiskSpace(c.DataDir), mounts: publish.NewMounts(c.Kubernetes),
		c: c, log: log, hooks: newHooks(), started: time.Now(), rival: make(chan error, 1),
		refusals: refusals{self: c.Name}, openKMS: kmskey.Open,
		timings: newTimings(), origins: origins.New(c.SharedPrefixes(), log),
		bind: net.Listen, bindAdmin: rpc.ListenAdmin, highestLevel: store.Level,
	}
}

func (m *member) serve(ctx context.Context, ready func()) (err error) {
	ctx = m.tasks.Context(ctx)
	c, log, shutdown := m.c, m.log, ctx
	defer func() {
		// A start waits for its key and its cluster. To be stopped meanwhile is no failure.
		if err != nil && m.serving.Load() == nil && errors.Is(shutdown.Err(), context.Canceled) {
			log.Info("member stopped during startup", "reason", err)
			err = nil
		}
		err = errors.Join(err, m.close())
	}()
	if faults := validate(ctx, c); len(faults) > 0 {
		return faults[0] // the kind of one error decides the exit code
	}
	if err := m.listen(ctx); err != nil {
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
	g.Go(func() error { m.keepBackupKey(ctx); return nil })
	g.Go(func() error {
		m.node.Leadership(ctx, func(ctx context.Context) {
			if !m.server.AwaitLevel(ctx) {
				return
			}
			var wg sync.WaitGroup
			defer wg.Wait()
			wg.Go(func() { m.runControllers(ctx) })
			wg.Go(func() { m.pinKeys(ctx, m.store.Writer(m.node)) })
			wg.Go(func() { m.afterRecovery(ctx) })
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
		g.Go(func() error { m.backUpKeys(ctx); return nil })
	}
	if m.publisher != nil {
		g.Go(func() error { m.publisher.Run(ctx); return nil })
		g.Go(func() error { m.wakePublisher(ctx); return nil })
	}
	g.Go(func() error { m.logFirstStart(ctx); return nil })
	if ready != nil {
		g.Go(func() error { return m.whenReady(ctx, ready) })
	}
	log.Info("member started", "name", c.Name, "trust_domain", c.TrustDomain, "address", m.port.Addr().String(),
		"version", m.version)
	first := g.Wait()
	// When the store fails, Raft stops too and may report that first. Only the store's error has the cause.
	return noteDiskError(m.data.File(diskErrorFile), cmp.Or(m.store.Err(), first))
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
