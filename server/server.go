// Package server assembles the services of one member, which lie below it (docs/dev/ARCHITECTURE.md). It wires
// them (wire.go), runs them and passes them the changes of the state (server.go), runs the leader's loops (leader.go),
// combines their health (ready.go), and lists their checks (checks.go).
//
// Neither this package nor a service knows how members agree or what is on disk: those arrive through Config.
package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/health"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh/imports"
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
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/migration"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/aggregate"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/checks/failures"
	"countersign.io/countersign/server/checks/recentuse"
	"countersign.io/countersign/server/cluster/clock"
	"countersign.io/countersign/server/cluster/dataloss"
	"countersign.io/countersign/server/cluster/membership"
	"countersign.io/countersign/server/identities/acmeaccounts"
	"countersign.io/countersign/server/identities/admission"
	"countersign.io/countersign/server/identities/brokers"
	"countersign.io/countersign/server/identities/federations"
	"countersign.io/countersign/server/identities/issuance"
	"countersign.io/countersign/server/identities/nodecerts"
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

// Server is one member's services.
type Server struct {
	cfg Config

	access      *access.Service
	rpc         *rpc.Server
	clock       *clock.Service
	ledger      *livesvids.Ledger
	partners    *federations.Service
	providers   *providers.Service
	scopes      *scopes.Service
	people      *login.Service
	issuance    *issuance.Service
	brokers     *brokers.Service
	accounts    *acmeaccounts.Service
	admission   *admission.Service
	push        *push.Service
	directory   *directory.Service
	adminAPI    *adminapi.Service
	planner     *effects.Planner
	export      *export.Service
	rules       *intentions.Service
	secrets     *secrets.Service
	secretCache *secretcache.Service
	holdings    *secretholders.Service
	firstReady  atomic.Pointer[time.Time] // see watchReady
	aggregate   *aggregate.Service
	impact      *impact.Service
	refusals    *failures.Tracker
	failing     *failures.Failing
	recentUse   *recentuse.Memory
	nodeCerts   *nodecerts.Checker
	transit     *transit.Service
	databases   *databases.Service
	home        *owncluster.Service
	rollout     *rollout.List
	kubeJoin    *kubejoin.Service
	manifests   *apply.Service
	revoking    *revocations.Service
	sites       *downstreams.Service
	membership  *membership.Service
	census      *presence.Service
	migration   *migration.Service
	authority   *authority.Service
	search      *search.Service
	anchors     *anchors.Service
	losses      *dataloss.Service

	keeper   *keeper
	health   *health.Server
	healthMu sync.Mutex            // keeps a slow refreshHealth from overwriting a newer status
	revived  atomic.Pointer[error] // see checkCompromised
	caughtUp atomic.Bool           // see Ready
	started  chan struct{}         // see readyAfterStart

	levelReached   chan struct{} // see AwaitLevel
	membersOrLevel retry.Signal  // the member list or the feature level has changed
}

// New makes every service, and starts nothing. It fails if the configuration or any service lacks a part.
func New(cfg Config) (*Server, error) {
	if err := cfg.checkRequired(); err != nil {
		return nil, fmt.Errorf("creating the server: %w", err)
	}
	cfg.X509TTL = cmp.Or(cfg.X509TTL, identity.DefaultX509TTL)
	cfg.JWTTTL = cmp.Or(cfg.JWTTTL, identity.DefaultJWTTL)
	cfg.MaxStaleness = cmp.Or(cfg.MaxStaleness, cfg.X509TTL)
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	cfg.Probes.Monitor = cmp.Or(cfg.Probes.Monitor, new(probe.Monitor))
	s := &Server{cfg: cfg, keeper: newKeeper(cfg.Keep, cfg.Log), health: health.NewServer()}
	s.started, s.levelReached = make(chan struct{}), make(chan struct{})
	s.membersOrLevel = retry.NewSignal()
	var missing missingParts
	err := s.makeServices(&missing)
	if err := errors.Join(err, missing.err()); err != nil {
		return nil, fmt.Errorf("creating the server: %w", err)
	}
	s.registerServices()
	return s, nil
}

// Run serves until ctx ends or a part fails, and then lets running calls finish. It also runs Pods and CA, so the owner
// must not. The owner runs the Listener.
func (s *Server) Run(ctx context.Context) error {
	if err := s.ledger.Save(); err != nil {
		return fmt.Errorf("this member cannot start: %w", err)
	}
	s.checkCompromised()
	outer := ctx // ends first, so a listener that the owner closes at shutdown is not an error
	g, ctx := errgroup.WithContext(ctx)
	// If one of these parts ends, the member stops.
	g.Go(func() error { return ended(outer, s.cfg.State.Watch(ctx, s.applyChanges)) })
	g.Go(func() error {
		events := kube.Events{Gone: s.podGone, Changed: s.podChanged, Watching: s.push.CheckPods}
		return ended(outer, s.cfg.Pods.Run(ctx, events))
	})
	g.Go(func() error { return ended(outer, s.cfg.CA.Run(ctx)) })
	for _, x := range []struct {
		srv rpc.GRPC
		on  net.Listener
	}{
		{s.rpc.Agents, s.cfg.Agents}, {s.rpc.Guests, s.cfg.Guests}, {s.rpc.Socket, s.cfg.Admin},
		{s.rpc.Admins, s.cfg.Admins}, {s.rpc.Candidates, s.cfg.Candidates},
	} {
		if x.on == nil {
			continue
		}
		g.Go(func() error { return ended(outer, x.srv.Serve(x.on)) })
	}
	// These parts retry their own failures as tasks, or cannot fail.
	g.Go(func() error { s.reachOldestLevel(ctx); return nil })
	g.Go(func() error { return s.directory.Run(ctx) })
	g.Go(func() error { return s.search.Run(ctx) })
	g.Go(func() error { return s.clock.Run(ctx) })
	g.Go(func() error { return s.membership.Run(ctx) })
	g.Go(func() error { return s.watchReady(ctx) })
	// the new file may no longer need an old data key
	g.Go(func() error { return s.keeper.run(ctx, s.membership.WakeSeal) })
	g.Go(func() error { s.losses.Run(ctx); return nil })
	g.Go(func() error { s.runProbes(ctx); return nil })
	g.Go(func() error {
		<-s.started // a state that is being replayed has deleted clusters and old tokens
		s.kubeJoin.RunPins(ctx)
		return nil
	})
	g.Go(func() error { s.anchors.Run(ctx); return nil })
	g.Go(func() error { s.recentUse.Run(ctx); return nil })
	g.Go(func() error { s.failing.Run(ctx); return nil })
	g.Go(func() error { endStart(ctx, s.Ready, s.started); return nil })
	g.Go(func() error {
		<-ctx.Done()
		s.stop()
		return nil
	})
	return g.Wait()
}

// BeforeWrite begins the epoch that a restart or a pause has made due. The owner calls it on the leader before a
// command enters the log: see raft.Config.BeforeAppend.
func (s *Server) BeforeWrite(ctx context.Context) error { return s.clock.BeforeWrite(ctx) }

// stop ends the streams first, so that agents move to another member while calls finish here.
func (s *Server) stop() {
	s.export.Stop()
	s.health.Shutdown()
	stopping := fmt.Errorf("%w: this member is stopping. Use another member", identity.ErrUnavailable)
	s.push.EndAll(stopping, true)
	s.secrets.EndAll(stopping, true)
	s.authority.Stop()
	s.brokers.Stop()
	s.sites.Stop()
	s.rpc.Stop()
	s.accounts.Close()
}

// ended returns nil for a part that stopped because ctx ended, and otherwise an error.
func ended(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	if err == nil {
		return errors.New("a server component stopped unexpectedly")
	}
	return err
}

// applyChanges passes changes of the state to the services. It updates the verifier and the CA before it notifies the
// agents that will use them.
func (s *Server) applyChanges(changes []identity.Change) {
	var reset, banned, bundle, clusters, rotation, facts, members bool
	s.membership.Apply(changes)
	s.ledger.Apply(changes)
	for _, c := range changes {
		reset = reset || c.Reset
		bundle = bundle || c.Bundle || c.Reset
		rotation = rotation || c.Rotation
		members = members || c.Members
		facts = facts || c.Reset || c.OldEntry.NamesFacts() || c.NewEntry.NamesFacts()
		banned = banned || c.AgentGone || c.Provider != ""
		clusters = clusters || c.KubeCluster != "" || c.Reset
		if c.Provider != "" || c.Reset {
			s.providers.Load()
		}
		if c.Revocation != "" || c.Reset {
			s.keeper.changed()
		}
		if c.Members || c.Level || c.Reset {
			s.membersOrLevel.Notify()
		}
	}
	if bundle || rotation {
		s.authority.WakeRotations()
	}
	if bundle || members {
		s.loadAuthorities()
	}
	if bundle {
		s.authority.WakeUpstream()
		s.authority.WakeDownstreams()
		s.migration.Wake()
	}
	if clusters {
		s.issuance.LoadClusters()
	}
	if bundle || clusters {
		s.kubeJoin.Wake()
	}
	if facts {
		s.cfg.Pods.SetInterest(s.cfg.State.Interests())
	}
	// Streams end if a kube cluster dropped the agents' account, a ban covers a node's pods or an instance's
	// workloads, a provider changed, or an authority was revoked.
	if reset || clusters || banned || bundle {
		s.push.EndRefusedSessions()
	}
	s.partners.WakeRefresher(changes)
	s.sites.Apply(changes)
	s.push.Apply(changes)
	s.directory.Apply(changes)
	s.secretCache.Apply(changes) // before the holders are told to ask again
	s.secrets.Apply(changes)
	s.transit.Apply(changes)
	s.databases.Apply(changes)
	s.brokers.Reconsider()
	s.search.Apply(changes)
	if slices.ContainsFunc(changes, changesDependencies) {
		s.cfg.Probes.Monitor.Changed()
	}
	s.auditChanges(changes)
	s.partners.AuditChanges(changes)
}

// AwaitExports is that of directory.Service.
func (s *Server) AwaitExports(ctx context.Context, cluster, partner, have string) (*imports.Catalog, error) {
	return s.directory.AwaitExports(ctx, cluster, partner, have)
}

func (s *Server) podGone(cluster, podUID string) {
	s.push.PodGone(cluster, podUID)
	s.databases.PodGone(cluster, podUID)
	s.brokers.Reconsider()
}

// podChanged passes on that the labels or the owner of pods may have changed.
func (s *Server) podChanged(cluster, namespace, podUID string) {
	s.push.PodChanged(cluster, namespace, podUID)
	s.directory.PodChanged(cluster, namespace, podUID)
	s.databases.Reconsider()
}

// loadAuthorities gives the authorities to the CA, and saves them for the next start even if this member cannot sign
// with them.
func (s *Server) loadAuthorities() {
	s.checkCompromised()
	if s.authority.LoadAuthorities() {
		s.keeper.changed()
	}
}
