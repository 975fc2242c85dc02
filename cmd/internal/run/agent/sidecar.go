package agent

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/sync/errgroup"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/telemetry/diagnostics"
	"countersign.io/countersign/internal/telemetry/health"
	"countersign.io/countersign/workloadapi"
	"countersign.io/countersign/workloadapi/envoy"
	"countersign.io/countersign/workloadapi/mesh"
	"countersign.io/countersign/workloadapi/secrets"
)

// Sidecar holds the flags of an agent that runs inside a pod.
type Sidecar struct {
	Servers     []string // host:port of members
	TrustDomain string
	CAPin       string // or BundleFile
	BundleFile  string
	Socket      string // in a volume of this pod
	Health      string // host:port
	KeyType     string
	Version     string
	Log         *slog.Logger
	Ready       func() // nil, or called once the socket is open

	SDSWithoutHeader bool
	NoHealth         bool                   // do not listen on Health
	Token            func() ([]byte, error) // reads the pod's token, which the kubelet renews
	Settings         diagnostics.Settings   // nil: countersign-agent debug cannot reach it

	isEmbedded bool // see StartSidecar
}

// RunSidecar serves the Workload API inside one pod until ctx ends. Every process that can reach the socket gets the
// pod's identity.
func RunSidecar(ctx context.Context, c Sidecar) error {
	conf, err := c.agentConfig()
	if err != nil {
		return err
	}
	first := newFirstSVIDs()
	conf.Pod, conf.FirstSVID = c.Token, first.observe
	a, err := agent.New(conf)
	if err != nil {
		return err
	}
	key := attestor.VolumeKey("", c.Socket)
	pod := func(context.Context) (*attestor.Workload, error) {
		raw, err := c.Token()
		if err != nil { // the SVIDs in memory are still served
			c.Log.Warn("cannot read the pod's token", "error", err)
		}
		return &attestor.Workload{Key: key, Evidence: identity.Evidence{Token: raw}}, nil
	}
	api, err := workloadapi.New(workloadapi.Config{
		Path: c.Socket, Source: a, Pod: pod, Log: c.Log, SDSWithoutHeader: c.SDSWithoutHeader,
		SDSHeaderMissing: a.ReportMissingHeader, Members: a.Members,
	})
	if err != nil {
		return err
	}
	defer api.Close() // harmless after its Run
	mesh.Register(api, a.Relay(), a)
	registerDiagnosis(api, a)
	held := secrets.New(a, c.Log)
	secrets.Register(api, held)
	sds := envoy.RegisterSDS(api, c.Log)
	authz := envoy.RegisterAuthz(api, a.Relay(), c.Log)
	ready := func() error { return errors.Join(a.Ready(), api.Ready()) }
	tasks := new(task.Supervisor)
	numbers, err := newMetrics(c.Version, a, sds, authz, nil, first, tasks, ready, c.Log)
	if err != nil {
		return err
	}
	defer diagnostics.ServeLocal(diagnostics.Source{
		Program: "sidecar", Version: c.Version, Settings: c.Settings, Metrics: numbers.WriteText,
		Ready: ready, Notes: []func() []string{a.Notes, tasks.Notes},
	}, c.Log)()
	g, ctx := errgroup.WithContext(tasks.Context(ctx))
	if !c.NoHealth {
		healthPort, err := net.Listen("tcp", c.Health)
		if err != nil {
			return fmt.Errorf("cannot listen on the health address %s (%w). Stop the process that uses the port, or "+
				"change --health",
				c.Health, err)
		}
		g.Go(func() error { return health.Serve(ctx, healthPort, ready, numbers, a.Notes, tasks.Notes) })
	}
	g.Go(func() error { return a.Run(ctx) })
	g.Go(func() error { return api.Run(ctx) })
	g.Go(func() error { return held.RunWithoutChanges(ctx) })
	g.Go(func() error { return held.ReportHeld(ctx, a.ReportHeldSecrets) })
	g.Go(func() error { return authz.Run(ctx) })
	if c.Ready != nil {
		c.Ready()
	}
	return g.Wait()
}

func (c *Sidecar) agentConfig() (agent.Config, error) {
	conf := agent.Config{
		Servers: c.Servers, Pin: c.CAPin, KeyType: agent.KeyType(c.KeyType), Version: c.Version, Log: c.Log,
		OutlivesWorkload: c.isEmbedded,
	}
	// The programs that outlive a sidecar connect to the next one on the same socket. Only that one can speak for them.
	conf.Hostname, _ = os.Hostname() // it is informational
	conf.Instance = conf.Hostname + ":" + c.Socket

	var err error
	if conf.TrustDomain, err = spiffeid.TrustDomainFromString(c.TrustDomain); err != nil {
		return conf, fmt.Errorf("%w: --trust-domain: %v", identity.ErrInvalid, err)
	}
	if (c.CAPin == "") == (c.BundleFile == "") {
		return conf, fmt.Errorf("%w: exactly one of --bundle-file (or $COUNTERSIGN_BUNDLE_FILE) and --ca-pin (or "+
			"$COUNTERSIGN_CA_PIN) is required to verify the members", identity.ErrInvalid)
	}
	if c.BundleFile != "" {
		conf.Roots = func() ([][]byte, error) { return input.ReadBundle(c.BundleFile) }
		conf.Revoked = func() ([][]byte, error) { return distrust.ReadBeside(c.BundleFile) }
		if _, err := conf.Roots(); err != nil {
			return conf, fmt.Errorf("reading --bundle-file: %w", err)
		}
		input.WarnOfDamage(c.Log, "--bundle-file", c.BundleFile)
	}
	return conf, nil
}
