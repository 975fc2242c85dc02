// Package proxy wires a proxy to its listeners and its agent, for countersign-agent proxy and exec.
package proxy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/sync/errgroup"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/cmd/internal/run/reporter"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/internal/footprint"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/telemetry/diagnostics"
	"countersign.io/countersign/internal/telemetry/health"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh/proxy"
	"countersign.io/countersign/mesh/proxy/feed"
)

// startGrace is how long the first clients wait in the listeners' queues for the identity and the rules.
const startGrace = 5 * time.Second

// The first and the longest pause between the log lines of a proxy that waits to become ready.
const firstWaitNotice, lastWaitNotice = 5 * time.Second, time.Minute

// ConnectionMemory returns the part of the process's memory limit that is left for proxy.Limits.Memory.
func ConnectionMemory() int64 {
	const reserve = 32 << 20 // for the runtime, the rules, handshakes and data in transit
	limit := int64(min(footprint.MemoryLimit(), math.MaxInt64))
	return limit - min(max(reserve, limit/8), limit/2)
}

// Config holds the flags as they were typed.
type Config struct {
	Inbound, Outbound []string
	Mesh              Mesh
	// Endpoint returns the address of the Workload API. An error means that there is none yet.
	Endpoint      func() (string, error)
	ID            string // empty: the first identity that the agent names
	RemoteCallers bool   // outbound listeners may be reachable from other machines
	// SameUser and AnyUser are --same-user and --same-user=false. Without either, allowedUsers decides.
	SameUser, AnyUser bool
	Users             []string // who may use the outbound listeners besides this process's user
	Limits            proxy.Limits
	Monitoring        Monitoring
	Version           string
	Log               *slog.Logger
	Settings          diagnostics.Settings // nil: countersign-agent debug cannot reach it
	Reports           *reporter.Reporter   // may be nil
}

// Service is a proxy with its client of the agent and its monitoring ports.
type Service struct {
	// Notifier, if it is set before Run, tells the service manager what /ready says.
	Notifier *health.Notifier

	log      *slog.Logger
	reports  *reporter.Reporter
	id       spiffeid.ID // of --id
	routes   []*route    // with the ports that were bound
	pod      *pod        // nil without --mesh
	proxy    *proxy.Proxy
	client   *feed.Client
	reporter *feed.Reporter
	ports    []func(context.Context) error // serve health and metrics
	closers  []io.Closer
	draining atomic.Bool
	refused  refusals
	debug    diagnostics.Source
	tasks    task.Supervisor
}

// New checks the flags and binds all listeners. A fault of the flags wraps identity.ErrInvalid. The caller must call
// Close.
func New(ctx context.Context, c Config) (*Service, error) {
	s := &Service{log: c.Log, reports: c.Reports}
	id, err := s.parse(ctx, &c)
	if err != nil {
		return nil, fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	s.id = id
	if err := s.open(&c, id); err != nil {
		s.Close()
		return nil, err
	}
	return s, nil
}

func (s *Service) parse(ctx context.Context, c *Config) (id spiffeid.ID, err error) {
	if c.Mesh.Pod != "" {
		if s.pod, err = parseMesh(c); err != nil {
			return id, err
		}
	}
	if err := c.checkCallerFlags(); err != nil {
		return id, err
	}
	if c.ID != "" {
		if id, err = parseID(c.ID); err != nil {
			return id, fmt.Errorf("--id %w", err)
		}
	}
	if s.routes, err = c.completeRoutes(ctx); err != nil {
		return id, err
	}
	for _, r := range s.routes[len(c.Inbound):] {
		if r.users, err = c.allowedUsers(r, ownSurroundings()); err != nil {
			return id, err
		}
	}
	return id, c.Monitoring.parse()
}

// completeRoutes reads the routes, and adds the defaults that depend on this machine.
func (c *Config) completeRoutes(ctx context.Context) ([]*route, error) {
	routes, err := parseRoutes(ctx, c)
	if err != nil {
		return nil, err
	}
	return routes, chooseSources(ctx, routes, net.DefaultResolver.LookupNetIP)
}

func (s *Service) open(c *Config, id spiffeid.ID) (err error) {
	conf := proxy.Config{Limits: c.Limits, Log: c.Log, Tried: s.reportAttempt}
	for _, r := range s.routes {
		if err := r.checkSource(); err != nil {
			return err
		}
		l, err := s.bind(r)
		if err != nil {
			return err
		}
		if !r.outbound {
			r.in.Listener, r.in.Target = l, r.target.String()
			conf.Inbound = append(conf.Inbound, r.in)
			continue
		}
		if r.users != nil {
			if err := tryUserLookup(l); err != nil {
				s.reportOnce(selfreport.UnknownUser, r.listen.String())
				return fmt.Errorf("%s: %w", r.flag, err)
			}
			name := r.listen.String()
			l = onlyUsers(l, r.users, &s.refused, c.Log, func(cause selfreport.Cause) { s.reportCaller(name, cause) })
		}
		conf.Outbound = append(conf.Outbound, proxy.Outbound{
			Listener: l, Target: r.target.String(), ID: r.id, Protocol: r.protocol, ServerName: r.serverName,
		})
	}
	if s.pod != nil {
		if conf.Mesh, err = s.openMesh(); err != nil {
			return err
		}
	}
	if s.proxy, err = proxy.New(conf); err != nil {
		return fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	if len(c.Outbound) > 0 || s.pod != nil { // inbound listeners wait for the rules, which come after the list
		s.proxy.AwaitRevoked()
	}
	s.client, err = feed.New(c.Endpoint, id, s.proxy, len(c.Inbound) > 0 || s.pod != nil, c.Log)
	if err != nil {
		return fmt.Errorf("creating the Workload API client: %w", err)
	}
	s.closers = append(s.closers, s.client.Conn)
	s.reporter = feed.NewReporter(meshv1.NewMeshClient(s.client.Conn), s.proxy, c.Log)
	if s.pod != nil {
		if err := s.openProbes(c.Version); err != nil {
			return err
		}
	}
	s.debug = s.debugSource(c)
	return s.openMonitoring(&c.Monitoring, c.Version)
}

// bind opens a route's listener, and replaces port 0 by the port that it got.
func (s *Service) bind(r *route) (net.Listener, error) {
	l, err := listen(r.listen, r.mode)
	if err != nil {
		s.reportOnce(selfreport.Listen, r.listen.String())
		return nil, listenError(r.flag, r.listen, err)
	}
	s.closers = append(s.closers, l)
	if a, ok := l.Addr().(*net.TCPAddr); ok {
		r.listen.port = uint16(a.Port)
	}
	return l, nil
}

// Close releases the listeners and the connection to the agent.
func (s *Service) Close() {
	if s.proxy != nil {
		s.proxy.Close()
	}
	for _, c := range s.closers {
		c.Close()
	}
}

// EndDrain closes the connections that Run still waits for. Their counts are reported all the same.
func (s *Service) EndDrain() { s.proxy.Close() }

// Run serves until ctx ends, and then drains. Renewals, rules and reports go on during the drain, so a deny still cuts.
func (s *Service) Run(ctx context.Context) error { return s.run(ctx, ctx.Done()) }

// run is Run for a caller that knows more about why ctx ends. stopping is as in feed.Reporter.
func (s *Service) run(ctx context.Context, stopping <-chan struct{}) error {
	if s.pod == nil { // the kubelet restarts a sidecar that crashes, and may kill one whose pod is deleted
		s.reporter.Stopping = stopping
	}
	for _, r := range s.routes {
		s.log.Info("listening", "direction", direction(r.outbound), "listen", r.listen.String(),
			"target", r.target.String())
	}
	defer diagnostics.ServeLocal(s.debug, s.log)()
	g, ctx := errgroup.WithContext(s.tasks.Context(ctx))
	defer context.AfterFunc(ctx, func() { s.draining.Store(true) })()
	serving, drained := context.WithCancel(context.WithoutCancel(ctx))
	// The streams keep the workload known to the agent, so they end after the last report.
	watching, reported := context.WithCancel(context.WithoutCancel(ctx))
	g.Go(func() error { defer drained(); return s.serve(ctx) })
	g.Go(func() error { defer reported(); s.reporter.Run(serving); return nil })
	g.Go(func() error { s.client.WatchIdentity(watching); return nil })
	g.Go(func() error { s.sayWaiting(ctx); return nil })
	g.Go(func() error { s.reportFaults(ctx); return nil })
	g.Go(func() error { s.Notifier.Watch(ctx, s.ready, s.notes); return nil })
	if len(s.routes) > 0 || s.pod != nil {
		g.Go(func() error { s.client.WatchRules(watching); return nil })
		g.Go(func() error {
			feed.WatchPeers(watching, meshv1.NewMeshClient(s.client.Conn), s.proxy, s.log)
			return nil
		})
	}
	if s.pod != nil {
		s.runMesh(ctx, watching, g)
	}
	for _, serve := range s.ports {
		g.Go(func() error { return serve(watching) })
	}
	return g.Wait()
}

func (s *Service) serve(ctx context.Context) error {
	if s.pod == nil { // a pod's proxy is not ready before it has received the test of the capture
		if err := s.awaitReady(ctx, startGrace); err != nil && ctx.Err() == nil && len(s.routes) > 0 {
			s.log.Warn("the proxy refuses connections until it is ready", "error", err)
		}
	}
	return s.proxy.Run(ctx)
}

// sayWaiting logs what the proxy waits for until it is ready for the first time, with growing pauses. The client of the
// agent logs only faults, and each only once, so an agent that takes its time would go unmentioned.
func (s *Service) sayWaiting(ctx context.Context) {
	began := time.Now()
	for pause := firstWaitNotice; ; pause = min(4*pause, lastWaitNotice) {
		err := s.awaitReady(ctx, pause)
		if err == nil || ctx.Err() != nil || s.ready() == nil { // a pod's proxy also gets ready without the agent
			return
		}
		attrs := []any{"waited", time.Since(began).Round(time.Second), "reason", err}
		if s.fault().Reason == feed.FaultNoIdentity {
			attrs = append(attrs, "hint", "\"countersign-agent explain\" shows this process's selectors, and "+
				"\"countersign entry explain\" shows the closest entries")
		}
		s.log.Warn("still waiting to become ready", attrs...)
	}
}

// awaitReady returns nil once the proxy is ready. Its error is for the proxy's own user, and may hold names.
func (s *Service) awaitReady(ctx context.Context, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	var err error
	if s.client.Await(ctx, func(*feed.State) bool { err = s.ready(); return err == nil }) {
		return nil
	}
	f, kind := s.fault(), identity.ErrUnavailable
	if f.Reason == feed.FaultNoIdentity || f.Reason == feed.FaultOtherID || f.Reason == feed.FaultNoRules {
		kind = identity.ErrDenied
	}
	if f.Detail != "" {
		return fmt.Errorf("%w: %v (%s)", kind, err, f.Detail)
	}
	return fmt.Errorf("%w: %v", kind, err)
}

// fault returns the first fault of the streams that the proxy needs.
func (s *Service) fault() feed.Fault {
	st := s.client.State()
	if !s.client.Inbound {
		return st.Identity
	}
	return cmp.Or(st.Identity, st.Rules)
}

// ready returns nil, or why connections are refused, without names.
func (s *Service) ready() error {
	if s.draining.Load() {
		return errors.New("the proxy is stopping")
	}
	known := !s.client.State().ID.IsZero() // the proxy learns its name a moment before the state does
	err := s.proxy.Ready()
	f := s.fault()
	if (err != nil || !known) && f.Reason != "" {
		err = errors.New(prose.Intentions(f.Reason))
	}
	if s.pod != nil {
		return s.pod.ready(err, f)
	}
	return err
}

// notes says why a ready proxy needs attention.
func (s *Service) notes() (notes []string) {
	if f := s.fault(); f.Reason != "" {
		notes = append(notes, f.Reason+". The proxy uses its last SVID and intentions until they expire")
	}
	return append(notes, s.tasks.Notes()...)
}
