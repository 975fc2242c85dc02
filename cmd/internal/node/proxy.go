package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"runtime"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"countersign.io/countersign/cmd/internal/cli"
	runproxy "countersign.io/countersign/cmd/internal/run/proxy"
	"countersign.io/countersign/cmd/internal/run/reporter"
	runsecrets "countersign.io/countersign/cmd/internal/run/secrets"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/footprint"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/proxy"
)

// meshDrain is short because the kubelet stops a pod's proxy after its programs. Only their last bytes are under way.
const meshDrain = 2 * time.Second

func proxyCommand() *cobra.Command {
	var p proxyFlags
	cmd := &cobra.Command{
		Use: "proxy", Short: "Give an unmodified program mutual TLS, and enforce who may call it", Args: cobra.NoArgs,
		Long: `Run a mutual TLS proxy beside a program, with the identity that the agent gives this process.
docs/access/intentions.md is the guide.

--inbound accepts mutual TLS, enforces the intentions, and forwards plaintext to the program. Intentions match on the
target's port. Make the program listen on loopback only, or callers can bypass the proxy. Options follow after commas:
xfcc puts the caller's SPIFFE ID into X-Forwarded-Client-Cert (HTTP only), proxy-protocol puts it into a PROXY v2
header, and protocol=tcp, http1 or http2 says what the program speaks, for TLS clients that use ALPN.

The proxy calls a program on loopback from 127.0.0.6, because many programs trust 127.0.0.1 without a password. The
option source=IP chooses another address. The target localhost means 127.0.0.1, and the target [::1] needs source=.

--outbound accepts plain connections and forwards them by mutual TLS to a target with the given SPIFFE ID. Add
protocol=http2 for a gRPC server that does its own TLS. If the target's name has several addresses, the proxy spreads
new connections over them, and passes over those that fail.

Whoever connects to an outbound listener uses your identity, so you must say who may use a TCP listener. --same-user
admits only the proxy's own user. --allow-user, or $COUNTERSIGN_ALLOW_USERS with commas, admits further users, and the
variable may be empty. With these, a program that sends and closes at once can lose its data. --same-user=false loses
nothing but admits every user, which suits a pod or container that has its own network. A listener on unix:/PATH needs
no flag and loses nothing. It has mode 0600 unless an option such as mode=0660 follows.

To call a pod in the mesh from a machine, add the option mesh to --outbound. If the target is the mesh's gateway, name
the exported Service with mesh=SERVICE.NAMESPACE:PORT instead.
docs/access/mesh-recipes.md#connect-a-machine-to-the-mesh is the guide.

The proxy waits for the agent to start. If the agent becomes unavailable, the last SVID and intentions apply until the
SVID expires. SIGTERM or SIGINT closes the listeners and lets open connections finish for --drain; a second signal
closes them.

--mesh is for the container that the mesh adds to a pod (docs/access/mesh.md). It replaces --inbound, --outbound and
--health: the agent redirects the pod's connections to the proxy. --drain is then 2s unless it is given.

The proxy uses one core. If that core is busy, set GOMAXPROCS in its environment.`,
		Example: `  countersign-agent proxy --inbound :8443=127.0.0.1:8080
  countersign-agent proxy --outbound 127.0.0.1:5432=db.shop:8443,spiffe://example.org/db --same-user
  countersign-agent proxy --outbound 127.0.0.1:9000=api.shop:8443,spiffe://example.org/api --allow-user www-data
  countersign-agent proxy --outbound unix:/run/web/.s.PGSQL.5432=db.shop:8443,spiffe://example.org/db
  countersign-agent proxy --same-user \
    --outbound 127.0.0.1:9000=gateway:8443,spiffe://example.org/ns/shop/sa/api,mesh=api.shop:80
  countersign-agent proxy --inbound '[::]:8443=127.0.0.1:8080,xfcc' --inbound :9443=127.0.0.1:9090,protocol=http2
  countersign-agent proxy --inbound :8443=127.0.0.1:8080 --health 127.0.0.1:8082 \
    --metrics :9102 --metrics-reader spiffe://example.org/prometheus`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if p.Mesh.Pod != "" {
				p.Mesh.Namespace, p.Mesh.PodIP = os.Getenv(mesh.EnvNamespace), os.Getenv(mesh.EnvPodIP)
				p.Mesh.APIServer = net.JoinHostPort(os.Getenv("KUBERNETES_SERVICE_HOST"),
					os.Getenv("KUBERNETES_SERVICE_PORT"))
				if !cmd.Flags().Changed("drain") {
					p.Limits.Drain = meshDrain
				}
			} else if len(p.Inbound)+len(p.Outbound) == 0 {
				return fmt.Errorf("%w: --inbound or --outbound is required. For examples, run: `%s --help`",
					identity.ErrInvalid, cmd.CommandPath())
			}
			defer p.startReports(cmd)()
			s, err := p.open(cmd)
			if err != nil {
				return err
			}
			defer s.Close()
			running, done := context.WithCancel(context.Background())
			defer done()
			defer context.AfterFunc(cmd.Context(), func() {
				again, stop := signal.NotifyContext(running, syscall.SIGINT, syscall.SIGTERM)
				defer stop()
				p.Log.Info("draining connections before exit. Send a second signal to close them at once")
				<-again.Done()
				s.EndDrain()
			})()
			s.Notifier = ownNotifier(p.Log)
			return s.Run(cmd.Context())
		},
	}
	p.flags(cmd, "info")
	cmd.Flags().StringVar(&p.Mesh.Pod, "mesh", "", "the pod's settings as `JSON` (set by sidecar injection)")
	cli.Service(cmd)
	return cmd
}

func execCommand() *cobra.Command {
	var p proxyFlags
	var wait time.Duration
	var wanted runsecrets.Flags
	var d direct
	var onChange []string
	cmd := &cobra.Command{
		Use: "exec [flags] -- COMMAND [ARG...]", Short: "Run a program with a proxy and its environment set up",
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 || cmd.ArgsLenAtDash() != 0 {
				return errors.New("expected the program to run after \"--\", as in \"countersign-agent exec -- ./app\"")
			}
			return nil
		},
		Long: `Start a proxy as countersign-agent proxy does, wait until it is ready, and run the program. Without
listeners, only wait for the identity. The agent attests countersign-agent, so the entry must select a user, unit or
pod, not the program's path. With --direct no agent is needed: this process presents the workload's token to a member,
and serves the Workload API itself.

The program gets SPIFFE_ENDPOINT_SOCKET and COUNTERSIGN_SPIFFE_ID. COUNTERSIGN_OUTBOUND_1 is the address of the first
--outbound, COUNTERSIGN_OUTBOUND_1_HOST and COUNTERSIGN_OUTBOUND_1_PORT are its parts, and so on. The option name=DB
replaces the number, and port 0 picks a free port.

The program starts only when all its secrets are available. The files of --secret-file have mode 0600, are kept up to
date, and are removed at exit. Environment variables cannot be updated. --on-change exit stops the program after a
change (SIGTERM, and SIGKILL after 30s) and exits with code 5, so that its supervisor restarts it. Use that for a
database login in the environment: the restart then comes while the old login still works. Otherwise the program is
stopped when that login expires or is refused, unless --on-change is none. Each run gets a new login, and keeps it
when the agent restarts. When exec stops the program, it also stops all processes that the program has started.

--on-change NAME=ACTION gives one secret its own action, and --on-change ACTION covers the others. If another program
removes or changes a secret's file, exec writes it again within a second. That triggers no action.

--template and --template-file put secrets into a text, such as a URL or a configuration file. They replace each
${countersign:NAME|ENCODING} or ${countersign:NAME#FIELD|ENCODING}, where ENCODING is json, yaml, xml, properties,
shell, url, base64 or raw.
The result is treated like a secret of --secret or --secret-file. docs/secrets/templates.md is the guide.

All replicas of a service learn of a new version at the same moment. --spread makes each wait a random part of that
time before it stops or signals its program. The old value must keep working during that time. If a secret is
withdrawn, there is no delay.

The program can use systemd's Type=notify, watchdog and socket activation. docs/secrets/secrets.md has an example unit.
A TCP listener of --outbound needs --same-user, or another flag that says who may use it. If the program changes its
user, as nginx does for its workers, name that user with --allow-user.

The program gets the terminal and the signals, writes no core files, and is killed if this process is. When it exits,
the proxy drains its connections. The exit code is the program's: 128+N after signal N, 126 if it cannot be run, 127 if
it is not found.`,
		Example: `  countersign-agent exec --inbound :8443=127.0.0.1:8080 -- ./api --listen 127.0.0.1:8080
  countersign-agent exec --outbound 127.0.0.1:0=db.shop:8443,spiffe://example.org/db,name=DB --same-user -- \
    sh -c 'psql -h 127.0.0.1 -p $COUNTERSIGN_OUTBOUND_DB_PORT'
  countersign-agent exec --secret shop/db-password=DB_PASSWORD --on-change exit --spread 5m -- ./app
  countersign-agent exec --secret 'database/shop#url=DATABASE_URL' --on-change exit -- ./app
  countersign-agent exec --secret-file shop/tls-key=KEY_FILE --on-change signal:HUP -- ./app
  countersign-agent exec --secret 'database/shop#url=DATABASE_URL' --secret-file shop/tls-key=KEY_FILE \
    --on-change exit --on-change shop/tls-key=signal:HUP -- ./app
  countersign-agent exec --template-file CONFIG=app.yaml.tmpl -- sh -c 'exec ./app --config "$CONFIG"'
  countersign-agent exec --template 'CACHE_URL=redis://:${countersign:shop/cache-password|url}@cache' -- ./app
  countersign-agent exec --direct --server ca:8443 --ca-pin sha256:... --platform github --secret ci/key=KEY -- ./deploy
  countersign-agent exec -- ./program-that-uses-the-workload-api`,
		RunE: func(cmd *cobra.Command, args []string) error {
			wanted.SetOnChange(onChange)
			supply, err := runsecrets.New(wanted)
			if err != nil {
				if !d.on { // its agent is not running yet
					defer p.startReports(cmd)()
					p.Reports.Note("start", reporter.OfSettings(cmd.Name(), err))
				}
				return err
			}
			log, err := flagLogger(cmd, p.log)
			if err != nil {
				return err
			}
			var stop func()
			if p.endpoint, stop, err = d.endpoint(cmd.Context(), p.endpoint, wait, log); err != nil {
				return err
			}
			defer stop()
			defer p.startReports(cmd)()
			supply.Reports = p.Reports
			s, err := p.open(cmd)
			if err != nil {
				return err
			}
			defer s.Close()
			err = s.Exec(cmd.Context(), args, wait, supply, p.Log)
			return cmp.Or(supply.Close(), err)
		},
	}
	p.flags(cmd, "warn") // standard error is the program's too
	d.flags(cmd, cmd.Flags())
	cmd.Flags().DurationVar(&wait, "wait", 30*time.Second, "how long to wait for the identity, intentions and secrets")
	cmd.Flags().StringArrayVar(&wanted.Env, "secret", nil,
		"`NAME=VARIABLE`: put a secret, or NAME#FIELD of it, into the environment (repeatable)")
	cmd.Flags().StringArrayVar(&wanted.Files, "secret-file", nil,
		"`NAME=VARIABLE`: keep a secret in a file, and put its path into the environment (repeatable)")
	cmd.Flags().StringArrayVar(&wanted.Templates, "template", nil,
		"`VARIABLE=TEXT`: fill secrets into TEXT, and put the result into the environment (repeatable)")
	cmd.Flags().StringArrayVar(&wanted.TemplateFiles, "template-file", nil,
		"`VARIABLE=PATH`: fill secrets into a copy of a file, and put its path into the environment (repeatable)")
	cmd.Flags().StringVar(&wanted.Dir, "secret-dir", "",
		"a tmpfs directory for --secret-file and --template-file (default $XDG_RUNTIME_DIR, /dev/shm or $TMPDIR)")
	cmd.Flags().StringArrayVar(&onChange, "on-change", nil,
		"`[NAME=]ACTION`: what to do when a secret, or only the secret NAME, changes or is withdrawn: warn (the "+
			"default), exit, none, or a signal as in signal:HUP (repeatable)")
	cmd.Flags().DurationVar(&wanted.Spread, "spread", 0,
		"delay --on-change for a new version by a random time up to this, so that replicas do not stop together")
	cli.AllowEmptyArguments(cmd)
	return cmd
}

// proxyFlags holds the flags that proxy and exec share.
type proxyFlags struct {
	runproxy.Config
	endpoint string
	log      config.Log
}

func (p *proxyFlags) flags(cmd *cobra.Command, logLevel string) {
	f, l, def, m := cmd.Flags(), &p.Limits, proxy.DefaultLimits(), &p.Monitoring
	f.StringArrayVar(&p.Inbound, "inbound", nil,
		"`LISTEN=TARGET`[,OPTION...]: accept mutual TLS, forward plaintext to the program (repeatable)")
	f.StringArrayVar(&p.Outbound, "outbound", nil,
		"`LISTEN=TARGET,ID`[,OPTION...]: accept plaintext, forward over mutual TLS to that SPIFFE ID only (repeatable)")
	f.StringVar(&p.endpoint, "endpoint", "", endpointHelp)
	f.StringVar(&p.ID, "id", "", "the SPIFFE ID to use (default the workload's first identity at startup)")
	_ = cmd.RegisterFlagCompletionFunc("id",
		func(c *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
			return (&workload{endpoint: p.endpoint}).completeIDs(c, nil, "")
		})
	f.BoolVar(&p.SameUser, "same-user", false,
		"outbound listeners accept only the proxy's own user and those of --allow-user; =false accepts all "+
			"(a TCP listener needs this or another flag that says who may use it)")
	f.StringSliceVar(&p.Users, "allow-user", nil,
		"name or ID of another `USER` who may call through the outbound TCP listeners; adds to $"+
			runproxy.UsersVariable+" (repeatable)")
	f.BoolVar(&p.RemoteCallers, "allow-remote-callers", false,
		"allow outbound listeners on non-loopback addresses: anyone who can connect then uses your identity")
	f.StringVar(&m.Health, "health", "",
		"ip:port for /live, /ready and /metrics (without service names), over plain HTTP")
	f.StringVar(&m.Metrics, "metrics", "", "ip:port for per-service /metrics, over mutual TLS")
	f.StringSliceVar(&m.Readers, "metrics-reader", nil,
		"SPIFFE ID, or prefix with /*, that may read --metrics (repeatable)")
	f.IntVar(&l.Connections, "max-connections", def.Connections,
		"maximum number of open connections in each direction; the memory limit may lower the default")
	f.IntVar(&l.PerSource, "max-per-source", 0,
		"maximum number of inbound connections per SPIFFE ID (default 3/4 of --max-connections)")
	f.IntVar(&l.Handshakes, "max-handshakes", def.Handshakes,
		"maximum number of inbound connections that are not yet authenticated")
	f.IntVar(&l.HeaderBytes, "max-header-bytes", def.HeaderBytes,
		"maximum size of a request's headers, where HTTP is parsed")
	f.DurationVar(&l.HandshakeTimeout, "handshake-timeout", def.HandshakeTimeout, "timeout for a TLS handshake")
	f.DurationVar(&l.DialTimeout, "dial-timeout", def.DialTimeout, "timeout for connecting to a target")
	f.DurationVar(&l.HeaderTimeout, "header-timeout", def.HeaderTimeout,
		"timeout for reading a request's headers, where HTTP is parsed")
	f.DurationVar(&l.HalfCloseTimeout, "half-close-timeout", def.HalfCloseTimeout,
		"idle timeout for a connection that one side has closed")
	f.DurationVar(&l.PeerGrace, "peer-grace", 0,
		"close a connection this long after the SVID that its peer presented expires, even if the peer has "+
			"renewed it (default never)")
	f.DurationVar(&l.Drain, "drain", def.Drain,
		"how long open connections may continue at shutdown; 0 closes them at once")
	f.StringVar(&p.log.Level, "log", logLevel, "log level: debug, info, warn or error")
	f.StringVar(&p.log.Format, "log-format", "text", "log format: text or json")
	cli.ReadFlags(f, cli.AsEndpoint, "endpoint")
	cli.ReadFlags(f, cli.AsID, "id")
	cli.ReadFlags(f, cli.AsWholeID, "metrics-reader")
	cli.ReadFlags(f, cli.AsBytes, "max-header-bytes")
	cli.ReadFlags(f, cli.AsLevel, "log")
	cli.ReadFlags(f, cli.AsWord, "log-format")
}

func (p *proxyFlags) open(cmd *cobra.Command) (*runproxy.Service, error) {
	if err := checkLimits(cmd.Flags()); err != nil {
		return nil, err
	}
	if !cmd.Flags().Changed("max-connections") {
		p.Limits.Memory = runproxy.ConnectionMemory()
	}
	p.AnyUser = cmd.Flags().Changed("same-user") && !p.SameUser
	if p.Limits.Drain == 0 {
		p.Limits.Drain = -1 // to package proxy, zero means the default
	}
	log, err := flagLogger(cmd, p.log)
	if err != nil {
		return nil, err
	}
	p.Endpoint = func() (string, error) { return endpoint(p.endpoint) }
	if _, err := p.Endpoint(); errors.Is(err, identity.ErrInvalid) {
		return nil, err
	}
	// A proxy stands beside every program. Its threads and caches must not grow with the machine's cores.
	if os.Getenv("GOMAXPROCS") == "" {
		runtime.GOMAXPROCS(1)
	}
	footprint.Configure(footprint.ProxyGOGC)
	p.Version, p.Log, p.Settings = cmd.Root().Version, log, flagSettings(cmd.Flags())
	s, err := runproxy.New(cmd.Context(), p.Config)
	if errors.Is(err, identity.ErrInvalid) {
		p.Reports.Note("start", reporter.OfSettings(cmd.Name(), err))
	}
	return s, err
}

// startReports must come before open.
func (p *proxyFlags) startReports(cmd *cobra.Command) (stop func()) {
	p.Reports = reporter.New(func() (string, error) { return endpoint(p.endpoint) })
	p.Reports.ID = p.ID
	return p.Reports.Start(cmd.Context(), cli.IsTerminal(cmd.ErrOrStderr()))
}

func flagLogger(cmd *cobra.Command, c config.Log) (*slog.Logger, error) {
	if new(slog.Level).UnmarshalText([]byte(c.Level)) != nil {
		return nil, fmt.Errorf("%w: --log must be debug, info, warn or error, not %q", identity.ErrInvalid, c.Level)
	}
	if c.Format != "text" && c.Format != "json" {
		return nil, fmt.Errorf("%w: --log-format must be text or json, not %q", identity.ErrInvalid, c.Format)
	}
	return cli.Logger(cmd.ErrOrStderr(), c), nil
}

// checkLimits refuses negative numbers and times. It refuses zero too, which a user could take for "no limit".
func checkLimits(flags *pflag.FlagSet) (err error) {
	flags.Visit(func(f *pflag.Flag) {
		if kind := f.Value.Type(); kind != "int" && kind != "duration" {
			return
		}
		v, mayBeZero := f.Value.String(), f.Name == "drain" || f.Name == "spread"
		if v[0] == '-' || (v[0] == '0' && !mayBeZero) {
			err = fmt.Errorf("%w: --%s %s is too small. Give a value above 0, or omit the flag",
				identity.ErrInvalid, f.Name, v)
		}
	})
	return err
}
