//go:build linux

package admin

import (
	"os"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/otlp"
	"countersign.io/countersign/cmd/internal/service"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/footprint"
	"countersign.io/countersign/internal/telemetry/health"
	"countersign.io/countersign/server/member"
)

func serverRun() *cobra.Command {
	var file string
	run := &cobra.Command{
		Use: "run -c FILE", Short: "Run a member until it is interrupted", Args: cobra.NoArgs,
		Long: `Run a member until it is interrupted. With an empty data directory it joins the cluster of its join
token. Without one, it creates a new CA if "init first" or "server allow-new-ca" has asked for that within the last
hour. Otherwise it waits, and says why. docs/reference/settings.md lists the settings.`,
		Example: `  countersign server run -c /etc/countersign/server.yaml

  # server.yaml
  version: 1
  trust_domain: example.org
  advertise: ca-1.example.org:8443
  # on all but the first, from "countersign token create --server":
  # join_token_file: /etc/countersign/join`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := config.LoadServer(file)
			if err != nil {
				return err
			}
			level := cli.LogSwitch(cmd.ErrOrStderr(), c.Log)
			service.ReleaseUnused(c.DataDir)
			version := cmd.Root().Version
			tracer, stop, err := otlp.Start(c.Traces,
				otlp.Service{Name: "countersign", Instance: c.Name, Version: version}, level.Log)
			if err != nil {
				return err
			}
			defer stop()
			footprint.Configure(footprint.MemberGOGC)
			notifier := health.NewNotifier(os.Getenv("NOTIFY_SOCKET"), level.Log)
			err = member.Run(cmd.Context(), c, member.Options{
				Version: version, Log: level.Log, Level: level, Tracer: tracer, Notifier: notifier,
				ConfigPath: file, CheckTraces: otlp.Validate,
			})
			notifier.Ended(err)
			return err
		},
	}
	run.Flags().StringVarP(&file, "config", "c", "/etc/countersign/server.yaml", "configuration file")
	cli.Service(run)
	return run
}
