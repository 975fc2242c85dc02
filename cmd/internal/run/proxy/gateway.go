package proxy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/sync/errgroup"

	"countersign.io/countersign/cmd/internal/run/proxy/directory"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/telemetry/diagnostics"
	"countersign.io/countersign/internal/telemetry/health"
	"countersign.io/countersign/internal/telemetry/metrics"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/gateway"
	"countersign.io/countersign/mesh/proxy"
	"countersign.io/countersign/mesh/proxy/feed"
)

const gatewayPrefix = "countersign_gateway_"

// readyName is an export that a gateway always watches. Any answer, usually a refusal, shows that the directory works.
const readyName = "1.kubernetes.default." + mesh.ServerName

// GatewayConfig holds the flags of countersign-agent gateway as they were typed.
type GatewayConfig struct {
	Listen, Health string                 // Health may be empty
	Endpoint       func() (string, error) // see Config
	MaxConnections int
	Drain          time.Duration // negative: none
	Version        string
	Log            *slog.Logger
	Settings       diagnostics.Settings // nil: countersign-agent debug cannot reach it
}

// Gateway is a gateway with its client of the agent and its health port. It never asks for an SVID.
type Gateway struct {
	log            *slog.Logger
	gateway        *gateway.Gateway
	client         *feed.Client
	directory      *directory.Client
	listen, health net.Listener // health may be nil
	metrics        *metrics.Metrics
	debug          diagnostics.Source
	draining       atomic.Bool
	tasks          task.Supervisor
}

// NewGateway checks the flags and binds the listeners. A fault of the flags wraps identity.ErrInvalid. The caller must
// call Close.
func NewGateway(c GatewayConfig) (*Gateway, error) {
	g := &Gateway{log: c.Log, directory: directory.New(func() (none spiffeid.TrustDomain) { return none })}
	if err := g.open(&c); err != nil {
		g.Close()
		return nil, err
	}
	return g, nil
}

func bindFlag(flag, value string) (net.Listener, error) {
	a, err := parseListen(value)
	if err == nil && a.path != "" {
		err = errors.New("expected ip:port")
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %v", identity.ErrInvalid, flag, err)
	}
	l, err := listen(a, 0)
	if err != nil {
		return nil, listenError(flag, a, err)
	}
	return l, nil
}

func (g *Gateway) open(c *GatewayConfig) (err error) {
	if g.listen, err = bindFlag("--listen", c.Listen); err != nil {
		return err
	}
	if c.Health != "" {
		if g.health, err = bindFlag("--health", c.Health); err != nil {
			return err
		}
	}
	if g.client, err = feed.New(c.Endpoint, spiffeid.ID{}, nil, false, c.Log); err != nil {
		return fmt.Errorf("creating the Workload API client: %w", err)
	}
	g.gateway, err = gateway.New(gateway.Config{
		Listener: g.listen, Route: g.route, Log: c.Log, MaxConnections: c.MaxConnections, Drain: c.Drain,
		Watch: func(name string, changed func()) (stop func()) {
			return g.directory.WatchExport(name, changed)
		},
	})
	if err != nil {
		return fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	if g.metrics, err = metrics.New(c.Version, gatewayTable(), g.readTotals, c.Log); err != nil {
		return err
	}
	g.debug = diagnostics.Source{
		Program: "gateway", Version: c.Version, Settings: c.Settings, Metrics: g.metrics.WriteText,
		Ready: g.ready, Notes: []func() []string{g.notes},
	}
	return nil
}

// Close releases the listeners and the connection to the agent.
func (g *Gateway) Close() {
	for _, l := range []net.Listener{g.listen, g.health} {
		if l != nil {
			l.Close()
		}
	}
	if g.client != nil {
		g.client.Conn.Close()
	}
}

// route accepts only pods with proxies, because nothing else would check who calls.
func (g *Gateway) route(ctx context.Context, serverName string) ([]string, error) {
	to, paused, err := g.directory.Export(ctx, serverName)
	if err != nil {
		return nil, err
	}
	if paused {
		return nil, fmt.Errorf("%w: %s", gateway.ErrPaused, to.Reason)
	}
	if to.Kind != proxy.KindMesh {
		return nil, errors.New(cmp.Or(to.Reason, "the Service is not in the mesh"))
	}
	return to.Via, nil
}

// Run serves until ctx ends, and then drains. The directory is followed during the drain, so a withdrawal still cuts.
func (g *Gateway) Run(ctx context.Context) error {
	g.log.Info("listening", "listen", g.listen.Addr().String())
	defer g.directory.WatchExport(readyName, func() {})()
	defer diagnostics.ServeLocal(g.debug, g.log)()
	group, ctx := errgroup.WithContext(g.tasks.Context(ctx))
	defer context.AfterFunc(ctx, func() { g.draining.Store(true) })()
	serving, drained := context.WithCancel(context.WithoutCancel(ctx))
	group.Go(func() error { defer drained(); return g.gateway.Run(ctx) })
	group.Go(func() error {
		g.directory.Run(serving, g.client, g.log, func(*feed.State) bool { return true })
		return nil
	})
	if g.health != nil {
		group.Go(func() error { return health.Serve(serving, g.health, g.ready, g.metrics, g.notes) })
	}
	return group.Wait()
}

// ready stays nil while the agent is away, because the known exports go on working.
func (g *Gateway) ready() error {
	switch {
	case g.draining.Load():
		return errors.New("the gateway is stopping")
	case !g.directory.KnowsExport(readyName):
		return errors.New("waiting for the first service discovery response from the agent. See the gateway's log")
	}
	return nil
}

func (g *Gateway) notes() []string { return append(g.directory.Notes(), g.tasks.Notes()...) }

func gatewayTable() []metrics.Def {
	return []metrics.Def{
		{Name: gatewayPrefix + "ready", Help: "1 if the directory has answered since the start."},
		{Name: gatewayPrefix + "open_connections", Help: "Connections that are open."},
		{Name: gatewayPrefix + "connections_total", Help: "Connections that were passed on."},
		{Name: gatewayPrefix + "cut_connections_total", Help: "Open connections whose export was withdrawn."},
		{Name: gatewayPrefix + "tasks_failing", Help: tasksHelp},
		{
			Name: gatewayPrefix + "refused_connections_total",
			Help: "Connections that were not passed on. lookup: the directory gave no answer.",
			Labels: []metrics.Label{
				{Name: "reason", Values: []string{"bad_hello", "not_exported", "lookup", "target", "limit"}},
			},
		},
	}
}

func (g *Gateway) readTotals(set metrics.Sink) {
	const refused = gatewayPrefix + "refused_connections_total"
	st := g.gateway.Stats()
	set(gatewayPrefix+"ready", metrics.Bool(g.ready() == nil))
	set(gatewayPrefix+"open_connections", float64(st.Open))
	set(gatewayPrefix+"connections_total", float64(st.Connections))
	set(gatewayPrefix+"cut_connections_total", float64(st.Cut))
	set(gatewayPrefix+"tasks_failing", float64(len(g.tasks.Failing())))
	set(refused, float64(st.BadHellos), "bad_hello")
	set(refused, float64(st.NotExported), "not_exported")
	set(refused, float64(st.LookupFailures), "lookup")
	set(refused, float64(st.TargetFailures), "target")
	set(refused, float64(st.Limited), "limit")
}
