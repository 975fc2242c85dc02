package node

import (
	"errors"
	"fmt"
	"io"
	"net/url"
	"time"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/node/envoyconf"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

func envoyCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "envoy", Short: "Configure Envoy to get SVIDs from the agent and enforce intentions"}
	cmd.AddCommand(envoyBootstrapCommand(), envoyRBACCommand())
	return cmd
}

func envoyBootstrapCommand() *cobra.Command {
	var b envoyconf.Bootstrap
	var at string
	var sameUser bool
	cmd := &cobra.Command{
		Use: "bootstrap", Short: "Print an Envoy configuration that replaces the built-in proxy", Args: cobra.NoArgs,
		Long: `Print a complete bootstrap, in which Envoy gets certificates through SDS and authorizes calls through
ext_authz. This command needs no running agent. docs/consumers/envoy.md#envoy-and-the-intentions is the guide.

--inbound and --outbound work as in "countersign-agent proxy". An inbound route carries TCP, where the client must
speak first, unless it has one of the options protocol=http1, protocol=http2 and xfcc. Only then can HTTP intentions
allow a call. With the option rbac=FILE, Envoy enforces the file that "countersign-agent envoy rbac" writes, and does
not ask the agent.

Envoy calls a program on loopback from 127.0.0.6, as the proxy does. Unlike the proxy, it cannot tell which user connects
to an outbound TCP listener. So listen on unix:/PATH, or add --same-user=false if every user may call with the
workload's identity, as in a pod or container with its own network.`,
		Example: `  countersign-agent envoy bootstrap --inbound :8443=127.0.0.1:8080,protocol=http1 > envoy.yaml
  countersign-agent envoy bootstrap --outbound unix:/run/web/db.sock=db.shop:8443,spiffe://example.org/db > envoy.yaml`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if sameUser {
				return fmt.Errorf("%w: --same-user can only be false, because Envoy cannot check a caller's user. To "+
					"admit only Envoy's user, omit the flag and listen on unix:/PATH", identity.ErrInvalid)
			}
			b.AnyUser = cmd.Flags().Changed("same-user")

			found, err := endpoint(at)
			if errors.Is(err, identity.ErrUnavailable) {
				found = "unix://" + config.DefaultAgentSocket
			} else if err != nil {
				return err
			}
			b.Socket = found
			if u, err := url.Parse(found); err == nil && u.Scheme == "unix" {
				b.Socket = u.Path
			}
			text, err := b.YAML(cmd.Context())
			if err == nil {
				_, err = io.WriteString(cmd.OutOrStdout(), text)
			}
			return err
		},
	}
	f := cmd.Flags()
	f.StringArrayVar(&b.Inbound, "inbound", nil,
		"`LISTEN=TARGET`[,OPTION...]: accept mutual TLS, forward plaintext to the program (repeatable)")
	f.StringArrayVar(&b.Outbound, "outbound", nil,
		"`LISTEN=TARGET,ID`[,OPTION...]: accept plaintext, forward over mutual TLS to that SPIFFE ID only (repeatable)")
	f.BoolVar(&sameUser, "same-user", false,
		"=false allows outbound TCP listeners: every user of the machine or pod can then use your identity")
	f.BoolVar(&b.RemoteCallers, "allow-remote-callers", false,
		"allow outbound listeners on non-loopback addresses: anyone who can connect then uses your identity")
	f.StringVar(&at, "endpoint", "",
		"the agent's socket as Envoy sees it, unix:///PATH (default as for other commands)")
	f.StringVar(&b.ID, "id", "", "the SPIFFE ID to use (default the workload's first identity)")
	f.StringVar(&b.Admin, "admin", "", "`unix:/PATH` of Envoy's admin interface (default off)")
	cli.ReadFlags(f, cli.AsEndpoint, "endpoint")
	cli.ReadFlags(f, cli.AsID, "id")
	return cmd
}

func envoyRBACCommand() *cobra.Command {
	var c envoyconf.RBAC
	var at string
	cmd := &cobra.Command{
		Use: "rbac", Short: "Export this workload's intentions as an Envoy RBAC filter", Args: cobra.NoArgs,
		Long: `Print the filters that go before Envoy's TCP proxy or, with --http, before its router. Run it with the
identity of the program that Envoy guards. The filters never allow a call that the intentions deny. Anything that RBAC
cannot express is denied, and reported on standard error. Envoy's decisions are not recorded in the audit log.

--out writes a file for the option rbac=FILE of countersign-agent envoy bootstrap. --watch keeps that file current,
and makes it deny everything while there are no valid intentions.`,
		Example: `  countersign-agent envoy rbac --port 5432
  countersign-agent envoy rbac --port 8080 --http --out /etc/envoy/rbac.json --watch`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c.Endpoint = func() (string, error) { return endpoint(at) }
			if _, err := c.Endpoint(); errors.Is(err, identity.ErrInvalid) {
				return err
			}
			c.Log = cli.Logger(cmd.ErrOrStderr(), config.Log{Level: "warn", Format: "text"})
			if err := c.Run(cmd.Context(), cmd.OutOrStdout()); err != nil {
				return err
			}
			if c.Out != "" && !c.Watch {
				cli.Linef(cmd.ErrOrStderr(), "Wrote the RBAC filter to %s", c.Out)
			}
			return nil
		},
	}
	f := cmd.Flags()
	f.Uint16Var(&c.Port, "port", 0, "the port that the program listens on, as named in intentions")
	f.BoolVar(&c.HTTP, "http", false, "make the HTTP filter, not the network filter")
	f.StringVar(&c.Out, "out", "", "write this `FILE` for Envoy to watch")
	f.BoolVar(&c.Watch, "watch", false, "keep running, and update --out when the intentions change")
	f.DurationVar(&c.Timeout, "timeout", 10*time.Second, "how long to wait for the intentions at startup")
	f.StringVar(&at, "endpoint", "", endpointHelp)
	f.StringVar(&c.ID, "id", "", "the destination's SPIFFE ID (default the workload's first identity)")
	cli.ReadFlags(f, cli.AsEndpoint, "endpoint")
	cli.ReadFlags(f, cli.AsID, "id")
	cli.Service(cmd)
	return cmd
}
