package node

import (
	"os"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	runagent "countersign.io/countersign/cmd/internal/run/agent"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/footprint"
	"countersign.io/countersign/internal/telemetry/diagnostics"
	"countersign.io/countersign/internal/telemetry/health"
	"countersign.io/countersign/mesh/capture"
)

func runCommand() *cobra.Command {
	var file, devPods string
	cmd := &cobra.Command{
		Use: "run -c FILE", Short: "Run the node agent", Args: cobra.NoArgs,
		Long: `Run the node agent until it is interrupted. The agent attests its node to a member (a server of
the CA cluster), and serves the SPIFFE Workload API on a Unix socket. docs/reference/settings.md lists the settings.`,
		Example: `  countersign-agent run -c /etc/countersign/agent.yaml

  # agent.yaml
  version: 1
  trust_domain: example.org
  servers: [ca-1.example.org:8443]
  ca_pin: sha256:...          # countersign bundle show
  attest: {kube: {cluster: prod}}`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := config.LoadAgent(file)
			if err != nil {
				return err
			}
			footprint.Configure(footprint.AgentGOGC)
			level := cli.LogSwitch(cmd.ErrOrStderr(), c.Log)
			notifier := health.NewNotifier(os.Getenv("NOTIFY_SOCKET"), level.Log)
			err = runagent.Run(cmd.Context(), c, runagent.Options{
				Version: cmd.Root().Version, Log: level.Log, Level: level, DevPods: devPods, Notifier: notifier,
				Capture: capture.NewServer(level.Log).Open, ProbeKernel: capture.ProbeKernel,
				Settings: diagnostics.SettingsOf(c),
			})
			notifier.Ended(err)
			return err
		},
	}
	cmd.Flags().StringVarP(&file, "config", "c", "/etc/countersign/agent.yaml", "configuration file")
	cmd.Flags().StringVar(&devPods, "insecure-dev-pods", "",
		"development only: directory of pod tokens; a process acts as the pod whose token $COUNTERSIGN_DEV_POD names")
	cli.Service(cmd)
	return cmd
}
