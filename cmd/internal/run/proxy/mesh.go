package proxy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"path"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"countersign.io/countersign/cmd/internal/run/proxy/directory"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/telemetry/health"
	"countersign.io/countersign/internal/telemetry/metrics"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/capture"
	"countersign.io/countersign/mesh/probe"
	"countersign.io/countersign/mesh/proxy"
	"countersign.io/countersign/mesh/proxy/feed"
)

const captureTimeout = 10 * time.Second // of a request, and of a test

var captureBackoff = retry.Backoff{Min: 100 * time.Millisecond, Max: 2 * time.Second}

// Why a pod's proxy is not ready. Like the faults of the streams, they hold no names.
const (
	faultNoCapture = "waiting for the agent to redirect the pod's connections to the proxy. See the proxy's log"
	faultNoMode    = "waiting to learn the namespace's mode (strict or permissive). See the proxy's log"
)

// Mesh holds what the injection gives a pod's proxy, as it was given.
type Mesh struct {
	Pod              string // of --mesh; empty: this is no proxy of the mesh
	Namespace, PodIP string // of the environment
	APIServer        string // likewise: host:port of the Service kubernetes.default
}

// pod is the part of a Service that only a proxy of the mesh has.
type pod struct {
	*mesh.Pod
	namespace string
	probes    http.Handler
	directory *directory.Client

	source capture.Source

	request           func(context.Context) (*capture.Queue, error)
	test              func(context.Context) error
	captured, hasMode atomic.Bool

	network podNetwork
}

func parseMesh(c *Config) (*pod, error) {
	limitsCallers := c.SameUser || c.RemoteCallers || len(c.Users) > 0
	if len(c.Inbound)+len(c.Outbound) > 0 || c.ID != "" || limitsCallers || c.Monitoring.Health != "" {
		return nil, errors.New("--mesh cannot be combined with --inbound, --outbound, --id, --same-user, " +
			"--allow-user, --allow-remote-callers or --health. Configure a mesh proxy through the pod's annotations")
	}
	settings, err := mesh.DecodePod(c.Mesh.Pod)
	if err != nil {
		return nil, fmt.Errorf("--mesh has an invalid value (%w). Let the webhook or \"countersign inject\" set this "+
			"flag", err)
	}
	if _, err := mesh.ParseKey(mesh.Key{Namespace: c.Mesh.Namespace}.String()); err != nil {
		return nil, fmt.Errorf("%s is %.80q, but with --mesh this variable must be the pod's namespace",
			mesh.EnvNamespace,
			c.Mesh.Namespace)
	}
	ip, err := netip.ParseAddr(c.Mesh.PodIP)
	if err != nil {
		return nil, fmt.Errorf("%s is %.80q, but with --mesh this variable must be the pod's IP address",
			mesh.EnvPodIP, c.Mesh.PodIP)
	}
	if len(settings.MetricsReaders) > 0 {
		c.Monitoring.Metrics, c.Monitoring.Readers = fmt.Sprint(":", settings.MetricsPort()), settings.MetricsReaders
	}
	p := &pod{Pod: settings, namespace: c.Mesh.Namespace, test: capture.Test}
	p.network.setStrict, p.network.realDestination = capture.SetStrict, capture.RealDestination
	p.network.applied = retry.NewSignal()
	p.network.service, _ = netip.ParseAddrPort(c.Mesh.APIServer) // some clusters give a DNS name, which shows nothing
	p.request = func(ctx context.Context) (*capture.Queue, error) {
		return capture.RequestQueue(ctx, path.Join(mesh.VolumePath, mesh.CaptureSocket), settings)
	}
	if p.probes, err = probe.Handler(settings.Probes, ip, p.source.Dial); err != nil {
		return nil, fmt.Errorf("--mesh: %w", err)
	}
	return p, nil
}

func (s *Service) bindPod(host string, port uint16) (net.Listener, error) {
	var plain net.ListenConfig
	plain.SetMultipathTCP(false) // such a socket does not tell the original destination
	l, err := plain.Listen(context.Background(), "tcp", net.JoinHostPort(host, strconv.Itoa(int(port))))
	if err != nil {
		s.reportOnce(selfreport.Listen, "port "+strconv.Itoa(int(port)))
		return nil, fmt.Errorf("%w. The proxy needs the ports %d to %d. To use other ports, set the pod annotation "+
			"%s to the first of three consecutive free ports",
			err, s.pod.OutboundPort(), s.pod.ProbePort(), mesh.AnnotationProxyPort)
	}
	s.closers = append(s.closers, l)
	return l, nil
}

// openMesh binds the ports that the pod's connections are redirected to.
func (s *Service) openMesh() (*proxy.Mesh, error) {
	p := s.pod
	p.directory = directory.New(func() spiffeid.TrustDomain { return s.client.State().ID.TrustDomain() })
	p.directory.Outside, p.directory.OutsideHosts = p.Outside, p.OutsideHosts
	m := &proxy.Mesh{Pod: p.Pod, Directory: p.directory, StartGrace: startGrace, DialProgram: p.source.Dial}
	// A restarted proxy has callers at once. In a new pod this fails, and capture repeats it.
	_ = p.source.Detect(context.Background())
	for _, host := range []string{"127.0.0.1", "::1"} {
		l, err := s.bindPod(host, p.OutboundPort())
		if host == "::1" && (errors.Is(err, unix.EADDRNOTAVAIL) || errors.Is(err, unix.EAFNOSUPPORT)) {
			continue // the pod has no IPv6
		}
		if err != nil {
			return nil, err
		}
		m.Outbound = append(m.Outbound, l)
	}
	l, err := s.bindPod("", p.InboundPort())
	m.Inbound = []net.Listener{l}
	return m, err
}

// openProbes binds the port that the kubelet calls. Probes and hooks do not depend on the proxy's readiness.
func (s *Service) openProbes(version string) error {
	totals, err := metrics.New(version, metricsTable(), s.readTotals, s.log)
	if err != nil {
		return err
	}
	l, err := s.bindPod("", s.pod.ProbePort())
	if err != nil {
		return err
	}
	own := health.Handler(s.ready, totals, s.notes, s.pod.directory.Notes, s.pod.network.notes)
	all := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/live":
			s.proxy.Stats() // takes locks that every connection needs, so a deadlock on them restarts the proxy
		case "/ready":
			if err := s.ready(); err != nil {
				probe.Fail(w, r, fmt.Errorf("not ready: %w", err))
				return
			}
		}
		if !strings.HasPrefix(r.URL.Path, "/probe/") {
			own.ServeHTTP(w, r)
			return
		}
		// A hook may take as long as the kubelet waits. An error means that the kubelet has gone.
		_ = http.NewResponseController(w).SetWriteDeadline(time.Time{})
		s.pod.probes.ServeHTTP(w, r)
	})
	s.ports = append(s.ports, func(ctx context.Context) error { return health.ServeHandler(ctx, l, all) })
	return nil
}

// runMesh starts the work of a pod's proxy. The directory is followed until watching ends, which is after the drain.
func (s *Service) runMesh(ctx, watching context.Context, g *errgroup.Group) {
	p := s.pod
	s.log.Info("listening", "outbound", p.OutboundPort(), "inbound", p.InboundPort(), "probes", p.ProbePort())
	g.Go(func() error { s.capture(watching); return nil })
	g.Go(func() error { p.network.keepMode(watching, s.log); return nil })
	g.Go(func() error { return s.awaitOtherName(ctx) })
	g.Go(func() error {
		p.directory.Run(watching, s.client, s.log, func(st *feed.State) bool { return st.Identity == feed.Fault{} })
		return nil
	})
	g.Go(func() error {
		p.directory.FollowNamespace(watching, p.namespace, func(mode mesh.NamespaceMode) {
			s.proxy.SetMode(mode)
			p.network.setMode(watching, mode.Strict, s.log) // Nested containers would bypass a deny.
			p.hasMode.Store(true)
			s.log.Info("the proxy received its namespace's mode", "strict", mode.Strict,
				"restricted_egress", mode.Restricted())
		})
		return nil
	})
}

// capture has the pod's connections captured, and then serves the agent's queue until ctx ends. The redirect outlives
// the proxy, so a proxy that was restarted needs no agent for it. The queue ends with the agent, so the request is
// then repeated, and the proxy redials meanwhile.
func (s *Service) capture(ctx context.Context) {
	stopRedial := func() {}
	defer func() { stopRedial() }()
	task.Task{
		Name: "hold back connections until their destination answers", Backoff: captureBackoff,
		Log: s.log, Level: slog.LevelInfo, // every restart of the agent causes this
		Message: "the agent's packet queue is unavailable, so connections to a destination that is down are reset " +
			"instead of refused: trying again",
	}.Run(ctx, func(ctx context.Context, healthy func()) error {
		queue, err := s.requestQueue(ctx)
		if err != nil {
			return err
		}
		if queue == nil {
			s.log.Warn("the agent provides no packet queue, so connections to a destination that is down are reset "+
				"instead of refused",
				"hint", "see the agent's log, or upgrade the agent and then restart the pod")
			return task.ErrFinished
		}
		healthy()
		stopRedial()
		queue.Serve(ctx, s.proxy.Predial)
		stopRedial = s.proxy.Redial(ctx)
		return errors.New("the agent has closed the packet queue")
	})
}

// requestQueue asks the agent until the pod's connections are captured, and returns its last answer. So after the
// first call it asks only once.
func (s *Service) requestQueue(ctx context.Context) (queue *capture.Queue, refused error) {
	captured := task.Task{
		Name: "capture the pod's connections", ReportedBy: faultNoCapture, Backoff: captureBackoff,
		Log: s.log, Message: "the pod's connections are not redirected to the proxy yet, so its other containers " +
			"cannot start",
	}.Retry(ctx, func(ctx context.Context) error {
		limited, cancel := context.WithTimeout(ctx, captureTimeout)
		defer cancel()
		if queue, refused = s.pod.request(limited); refused != nil && s.pod.captured.Load() {
			return nil
		}
		err := s.testCapture(ctx)
		if err == nil {
			return nil
		}
		if queue != nil {
			queue.Close()
		}
		return cmp.Or(refused, err)
	})
	if !captured {
		return nil, ctx.Err()
	}
	return queue, refused
}

// testCapture finds out what the pod's rules do, and returns nil once a test connection has come back.
func (s *Service) testCapture(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, captureTimeout)
	defer cancel()
	p := s.pod
	noSource := p.source.Detect(ctx)
	if p.captured.Load() {
		p.network.rulesWritten(ctx, s.log) // the agent may be a newer one
		return nil
	}
	if err := p.test(ctx); err != nil {
		return err
	}
	p.network.rulesWritten(ctx, s.log)
	if noSource != nil {
		s.log.Warn("cannot preserve client IP addresses, so programs will see connections as coming from the pod's "+
			"own address", "error", noSource,
			"hint", "see the agent's log, or upgrade the agent and then restart the pod")
	}
	p.captured.Store(true)
	s.log.Info("the pod's connections are redirected to the proxy")
	return nil
}

// awaitOtherName fails when the pod has lost the proxy's name but has another. A proxy never changes its name, so the
// kubelet must start a new one.
func (s *Service) awaitOtherName(ctx context.Context) error {
	var f feed.Fault
	if !s.client.Await(ctx, func(st *feed.State) bool { f = st.Identity; return f.Reason == feed.FaultOtherID }) {
		return nil
	}
	return fmt.Errorf("%w: the pod's identity has changed (%s). The proxy is exiting so that the kubelet restarts it",
		identity.ErrUnavailable, f.Detail)
}

// ready takes the proxy's own readiness, and adds the pod's.
func (p *pod) ready(err error, streams feed.Fault) error {
	switch {
	case !p.captured.Load():
		return errors.New(faultNoCapture)
	case !p.hasMode.Load() && streams == feed.Fault{}:
		return errors.New(faultNoMode)
	}
	return err
}
