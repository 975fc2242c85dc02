package node

import (
	"errors"
	"time"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	runproxy "countersign.io/countersign/cmd/internal/run/proxy"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

func gatewayCommand() *cobra.Command {
	var c runproxy.GatewayConfig
	var socket string
	var log config.Log
	cmd := &cobra.Command{
		Use: "gateway", Short: "Forward mesh connections from other clusters to exported Services",
		Args: cobra.NoArgs,
		Long: `Read the TLS server name of each connection, ask the node's agent whether it names an exported Service,
and copy the bytes to one of that Service's pods. The gateway never fetches an SVID and cannot read the traffic. The
proxy of the destination authenticates the caller and enforces the intentions.
docs/access/mesh-recipes.md#call-a-service-in-another-kubernetes-cluster is the guide.

The gateway must run in a pod that has an identity. If the agent is down, the exported Services that the gateway
already knows keep working. SIGTERM or SIGINT closes the listener and lets open connections finish for --drain.`,
		Example: `  countersign-agent gateway --listen :8443 --health :8082
  countersign-agent gateway --endpoint unix:///run/countersign/agent.sock --drain 1m`,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if err := checkLimits(cmd.Flags()); err != nil {
				return err
			}
			if c.Drain == 0 {
				c.Drain = -1 // to package gateway, zero means the default
			}
			if c.Log, err = flagLogger(cmd, log); err != nil {
				return err
			}
			c.Version, c.Endpoint = cmd.Root().Version, func() (string, error) { return endpoint(socket) }
			if _, err := c.Endpoint(); errors.Is(err, identity.ErrInvalid) {
				return err
			}
			c.Settings = flagSettings(cmd.Flags())
			g, err := runproxy.NewGateway(c)
			if err != nil {
				return err
			}
			defer g.Close()
			return g.Run(cmd.Context())
		},
	}
	f := cmd.Flags()
	f.StringVar(&c.Listen, "listen", ":8443", "ip:port on which to accept connections from other clusters")
	f.StringVar(&c.Health, "health", "",
		"ip:port for /live, /ready and /metrics (without service names), over plain HTTP")
	f.StringVar(&socket, "endpoint", "", endpointHelp)
	f.IntVar(&c.MaxConnections, "max-connections", 8192, "maximum number of open connections")
	f.DurationVar(&c.Drain, "drain", 20*time.Second,
		"how long open connections may continue at shutdown; 0 closes them at once")
	f.StringVar(&log.Level, "log", "info", "log level: debug, info, warn or error")
	f.StringVar(&log.Format, "log-format", "text", "log format: text or json")
	cli.ReadFlags(f, cli.AsEndpoint, "endpoint")
	cli.ReadFlags(f, cli.AsLevel, "log")
	cli.ReadFlags(f, cli.AsWord, "log-format")
	cli.Service(cmd)
	return cmd
}
