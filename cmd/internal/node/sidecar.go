package node

import (
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	runagent "countersign.io/countersign/cmd/internal/run/agent"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

// defaultSidecarSocket is in a subfolder, because the volume itself is world-writable.
const defaultSidecarSocket = "/run/countersign/pod/agent.sock"

func sidecarCommand(version string) *cobra.Command {
	c := runagent.Sidecar{Version: version}
	var level, format string
	var token tokenFlags
	cmd := &cobra.Command{
		Use: "sidecar", Short: "Serve the Workload API to one pod, as a sidecar container", Args: cobra.NoArgs,
		Long: `Serve the SPIFFE Workload API as a sidecar container, using the pod's projected service account token. It needs no node
agent and no host access. Any process that can reach the socket gets the pod's identity, so keep the socket in a volume
that only this pod mounts. docs/identities/pods.md shows the container.

Each flag can be set by an environment variable: --bundle-file by COUNTERSIGN_BUNDLE_FILE, and so on.

Outside Kubernetes, it serves one job or machine, using a token from an identity provider:
see docs/identities/ci-jobs.md.`,
		Example: `  countersign-agent sidecar --servers countersign.countersign.svc:8443 --trust-domain example.org --bundle-file /etc/countersign/bundle.pem`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := fromEnvironment(cmd, os.LookupEnv); err != nil {
				return err
			}
			if len(c.Servers) == 0 || c.TrustDomain == "" {
				return fmt.Errorf("%w: --servers (or $COUNTERSIGN_SERVERS) and --trust-domain (or "+
					"$COUNTERSIGN_TRUST_DOMAIN) are required", identity.ErrInvalid)
			}
			var err error
			if c.Token, err = token.reader(cmd.Context()); err != nil {
				return err
			}
			c.Log = cli.Logger(cmd.ErrOrStderr(), config.Log{Level: level, Format: format})
			c.Settings = flagSettings(cmd.Flags())
			return runagent.RunSidecar(cmd.Context(), c)
		},
	}
	f := cmd.Flags()
	f.StringSliceVar(&c.Servers, "servers", nil,
		"host:port of members, separated by commas; the other members are discovered")
	f.StringVar(&c.TrustDomain, "trust-domain", "", "trust domain, such as example.org")
	f.StringVar(&c.BundleFile, "bundle-file", "", "file with the trust domain's X.509 authorities (PEM) or its "+
		"bundle (SPIFFE JSON); read again when needed to verify a member")
	f.StringVar(&c.CAPin, "ca-pin", "",
		"in place of --bundle-file: sha256:HEX of the CA's public key (countersign bundle show)")
	token.flags(cmd, f, "")
	f.StringVar(&c.Socket, "socket", defaultSidecarSocket, "the Workload API socket")
	f.StringVar(&c.Health, "health", "127.0.0.1:8081", "host:port of /live, /ready and /metrics, plain HTTP")
	f.StringVar(&c.KeyType, "key-type", "ec-p256",
		"type of the pod's keys: "+strings.Join(identity.WorkloadAlgorithms(), ", "))
	f.BoolVar(&c.SDSWithoutHeader, "sds-without-header", false,
		"serve Envoy's SDS also to clients that do not send the metadata workload.spiffe.io")
	f.StringVar(&level, "log", "info", "log level: debug, info, warn or error")
	f.StringVar(&format, "log-format", "text", "log format: text or json")
	cli.ReadFlags(f, cli.AsAddress, "servers")
	cli.ReadFlags(f, cli.AsTrustDomain, "trust-domain")
	cli.ReadFlags(f, cli.AsWord, "ca-pin", "key-type", "log-format")
	cli.ReadFlags(f, cli.AsLevel, "log")
	cli.Service(cmd)
	return cmd
}

// fromEnvironment sets each flag that is not on the command line from the variable of its name.
func fromEnvironment(cmd *cobra.Command, lookup func(string) (string, bool)) error {
	for _, name := range []string{
		"servers", "trust-domain", "bundle-file", "ca-pin", "token-path", "socket", "health", "key-type",
		"sds-without-header", "log", "log-format", "platform", "token-audience",
	} {
		variable := "COUNTERSIGN_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
		if v, ok := lookup(variable); ok && v != "" && !cmd.Flags().Changed(name) {
			if err := cmd.Flags().Set(name, v); err != nil {
				return fmt.Errorf("%w: $%s: %v", identity.ErrInvalid, variable, err)
			}
		}
	}
	return nil
}
