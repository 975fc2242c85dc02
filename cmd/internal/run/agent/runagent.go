// Package agent wires a node agent together, for countersign-agent run and for countersign dev.
package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/cmd/internal/otlp"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/telemetry/diagnostics"
	"countersign.io/countersign/internal/telemetry/health"
	"countersign.io/countersign/internal/telemetry/loglevel"
	"countersign.io/countersign/internal/telemetry/trace"
	"countersign.io/countersign/workloadapi"
	"countersign.io/countersign/workloadapi/csi"
	"countersign.io/countersign/workloadapi/envoy"
	"countersign.io/countersign/workloadapi/mesh"
	"countersign.io/countersign/workloadapi/secrets"
)

// Options are the settings that do not come from the configuration file.
type Options struct {
	Version string
	Log     *slog.Logger
	Level   *loglevel.Switch // of Log; nil: its level is fixed
	// DevPods, if not empty, is a folder of service account tokens for processes that play pods. Development only.
	DevPods string
	// Capture is for csi.Config. The caller supplies it, so that countersign dev does not link nftables.
	Capture func(path, podUID, podName string) (io.Closer, error)
	// ProbeKernel, if not nil, returns agent.Config.KernelLacks. The caller supplies it for the same reason.
	ProbeKernel func(*slog.Logger) uint32
	// Connected, if not nil, is called once the agent serves its socket and has the current state of a member.
	Connected func()
	// Listen, if not nil, opens the health port in place of net.Listen.
	Listen func(network, address string) (net.Listener, error)
	// Notifier, if not nil, tells the service manager what /ready says.
	Notifier *health.Notifier
	// Settings, if not nil, lets countersign-agent debug reach the agent.
	Settings diagnostics.Settings
}

// Run runs a node agent until ctx ends. It gets identities from the members, and serves the Workload API and the health
// port.
func Run(ctx context.Context, c *config.Agent, o Options) error {
	conf, err := agentConfig(ctx, c, o)
	if err != nil {
		return err
	}
	tracer, stop, err := otlp.Start(c.Traces,
		otlp.Service{Name: "countersign-agent", Instance: nodeName(), Version: o.Version}, o.Log)
	if err != nil {
		return err
	}
	defer stop()
	first := newFirstSVIDs()
	conf.Tracer, conf.FirstSVID = tracer, first.observe
	if c.CSI != nil && o.ProbeKernel != nil {
		conf.KernelLacks = o.ProbeKernel(o.Log)
	}
	a, err := agent.New(conf)
	if err != nil {
		return err
	}
	attest := attestor.Config{
		TokenPath: c.Workload.TokenPath, SHA256: c.Workload.SHA256, Systemd: c.Workload.Systemd, Log: o.Log,
		SupplementaryGroups: c.Workload.SupplementaryGroups, PodContainers: c.Workload.PodContainers,
	}
	if d := c.Workload.Docker; d != nil {
		attest.Docker = &attestor.DockerConfig{Socket: d.Socket, Labels: d.Labels}
	}
	if o.DevPods != "" {
		o.Log.Warn("development only: any process of this user can act as any pod whose token is in this directory",
			"folder", o.DevPods)
		attest.Locate = devPods(o.DevPods)
	}
	workloads, err := attestor.New(attest)
	if err != nil {
		return err
	}
	programs := openPrograms(conf.StateDir, workloads, o.Log)
	shared := "" // only beside the folder that is the project's own
	if c.Attest.Kube != nil && c.Socket == config.DefaultAgentSocket {
		shared = config.SharedAgentSocket
	}
	api, err := workloadapi.New(workloadapi.Config{
		Path: c.Socket, Shared: shared, Source: a, Attestor: workloads, Log: o.Log, Tracer: tracer,
		WIT: witSource(c.Drafts, a, o.Log), SDSWithoutHeader: c.SDSWithoutHeader,
		SDSHeaderMissing: a.ReportMissingHeader, Members: a.Members,
	})
	if err != nil {
		return err
	}
	defer api.Close() // harmless after its Run
	mesh.Register(api, a.Relay(), a)
	registerDiagnosis(api, a)
	held := secrets.New(a, o.Log)
	secrets.Register(api, held)
	sds := envoy.RegisterSDSWith(api, o.Log, envoy.SDSOptions{FederatedROOTCA: c.SDSFederatedROOTCA})
	authz := envoy.RegisterAuthz(api, a.Relay(), o.Log)
	directory := newDirectory(o.Log)
	mesh.RegisterDirectory(api, directory)
	if o.Listen == nil {
		o.Listen = net.Listen
	}
	healthPort, err := o.Listen("tcp", c.Health)
	if err != nil {
		return fmt.Errorf("cannot listen on the health address %s (%w). Stop the process that uses the port, or "+
			"change the setting \"health\"",
			c.Health, err)
	}
	ready := func() error { return errors.Join(a.Ready(), api.Ready()) }
	var driver *csi.Driver // nil: there is none
	if c.CSI != nil {
		volumes := csiSettings(c.CSI)
		volumes.Version, volumes.Log, volumes.Capture = o.Version, o.Log, o.Capture
		volumes.Source, volumes.Forget, volumes.API, volumes.Secrets = volumeSource{a, tracer}, a.Forget, api, held
		driver, err = csi.New(volumes)
		if err != nil {
			healthPort.Close()
			return fmt.Errorf("starting the CSI driver (csi): %w", err)
		}
		ready = func() error { return errors.Join(a.Ready(), api.Ready(), driver.Ready()) }
	}
	tasks := new(task.Supervisor)
	notes := []func() []string{a.Notes, api.Notes, directory.notes, tasks.Notes}
	numbers, err := newMetrics(o.Version, a, sds, authz, driver, first, tasks, ready, o.Log)
	if err != nil {
		healthPort.Close()
		return err
	}
	serveBrokers, err := openBroker(c.Drafts.Broker, a, api, workloads, driver, o.Log)
	if err != nil {
		healthPort.Close()
		return err
	}
	if shared != "" {
		if err := errors.Join(csi.LabelSocket(c.Socket), csi.LabelSocket(shared)); err != nil {
			o.Log.Warn("cannot set the SELinux label of the node's shared socket, so pods may be unable to open it "+
				"if SELinux is enforcing",
				"socket", shared, "error", err)
		}
	}
	defer diagnostics.ServeLocal(diagnostics.Source{
		Program: "agent", Version: o.Version, Settings: o.Settings, Metrics: numbers.WriteText,
		Ready: ready, Notes: notes,
	}, o.Log)()
	g, ctx := errgroup.WithContext(tasks.Context(ctx))
	if driver != nil {
		g.Go(func() error { return driver.Run(ctx) })
	}
	if o.Level != nil && conf.StateDir != "" {
		if l, err := listenForLevel(conf.StateDir); err != nil {
			o.Log.Warn("countersign-agent log-level cannot reach this agent", "error", err)
		} else {
			g.Go(func() error { serveLevel(ctx, l, o.Level, os.Geteuid()); return nil })
		}
	}
	g.Go(func() error { return a.Run(ctx) })
	g.Go(func() error { return api.Run(ctx) })
	for _, path := range c.MoreSockets {
		g.Go(func() error { api.ServeAlso(path); return nil })
	}
	g.Go(func() error { return serveBrokers(ctx) })
	g.Go(func() error { return held.Run(ctx) })
	g.Go(func() error { return held.ReportHeld(ctx, a.ReportHeldSecrets) })
	g.Go(func() error { return authz.Run(ctx) })
	go runNodeProbes(ctx, nodeProbes(c, workloads, driver), o.Log, a.ReportNodeFaults) // a stuck device delays no exit
	g.Go(func() error { return programs.run(ctx) })
	g.Go(func() error { return directory.run(ctx, a) })
	g.Go(func() error { return health.Serve(ctx, healthPort, ready, numbers, notes...) })
	g.Go(func() error { o.Notifier.Watch(ctx, ready, notes...); return nil })
	if o.Connected != nil {
		g.Go(func() error { whenConnected(ctx, a, o.Connected); return nil })
	}
	return g.Wait()
}

// whenConnected calls f at the agent's first session, which begins after the member's first push has been applied.
func whenConnected(ctx context.Context, a *agent.Agent, f func()) {
	ctx, done := context.WithCancel(ctx)
	defer done()

	a.WithMembers(ctx, func(error) {}, func(context.Context, grpc.ClientConnInterface) {
		done()
		f()
	})
}

// volumeSource traces the first issuance for a pod's volume, which the kubelet causes before the pod can call.
type volumeSource struct {
	*agent.Agent
	tracer *trace.Tracer
}

func (s volumeSource) Current(ctx context.Context, attest attestor.Func) (*identity.Update, error) {
	ctx, span := s.tracer.Sample(ctx, "agent.publish_volume", trace.Internal, trace.ID{})
	u, err := s.Agent.Current(ctx, attest)
	span.End(err)
	return u, err
}

// nodeName names this agent in its spans. A pod's host name would not say which node it serves.
func nodeName() string {
	host, _ := os.Hostname() // a span can do without
	return cmp.Or(os.Getenv("NODE_NAME"), host)
}

// privateStateMark returns a path in a private directory that the agent writes anyway, and on a disk if it has one.
func privateStateMark(c *config.Agent) string {
	switch {
	case c.KeyFile != "" && c.KeyFile != "none":
		return c.KeyFile + ".private"
	case c.CSI != nil:
		return c.CSI.Socket + ".private"
	}
	return config.DefaultStateDir + ".private"
}

func agentConfig(ctx context.Context, c *config.Agent, o Options) (agent.Config, error) {
	conf := agent.Config{
		Servers: c.Servers, Pin: c.CAPin, KeyType: agent.KeyType(c.KeyType), Version: o.Version, Log: o.Log,
		Hostname: identity.AgentName(nodeName()),
	}
	if c.StateDir != "none" {
		conf.StateDir, conf.OtherStateDir = c.StateDir, c.OtherStateDir()
		conf.OtherIsExposed, conf.PrivateStateMark = conf.OtherStateDir == config.FormerStateDir, privateStateMark(c)
	}
	if c.KeyFile != "none" {
		conf.KeyFile = c.KeyFile
	}
	if c.TrustDomain != "" {
		td, err := spiffeid.TrustDomainFromString(c.TrustDomain)
		if err != nil {
			return conf, fmt.Errorf("%w: trust_domain: %v", identity.ErrInvalid, err)
		}
		conf.TrustDomain = td
	}
	if path := c.BundleFile; path != "" {
		conf.Roots = func() ([][]byte, error) { return input.ReadBundle(path) }
		conf.Revoked = func() ([][]byte, error) { return distrust.ReadBeside(path) }
		if _, err := conf.Roots(); err != nil {
			return conf, fmt.Errorf("reading bundle_file: %w", err)
		}
		input.WarnOfDamage(o.Log, "bundle_file", path)
	}
	err := setCredential(ctx, &conf, c, o.Log)
	return conf, err
}
