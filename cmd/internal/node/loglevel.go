package node

import (
	"time"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	runagent "countersign.io/countersign/cmd/internal/run/agent"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/telemetry/loglevel"
)

func logLevelCommand() *cobra.Command {
	var file string
	var out cli.Output
	var d time.Duration
	cmd := cli.ReadArgument(cli.AsLevel, &cobra.Command{
		Use: "log-level [LEVEL]", Short: "Show the running agent's log level, or change it temporarily",
		Long: `Show the running agent's log level, or set it to debug, info, warn or error. The configured level
returns after --for, at a restart, or when you set that level again. Only root and the agent's user can run this
command, which uses a socket in state_dir.`,
		Example: `  countersign-agent log-level debug --for 10m
  kubectl -n countersign exec countersign-agent-x7k2p -- countersign-agent log-level debug`,
		Args: cobra.MaximumNArgs(1), ValidArgs: []string{"debug", "info", "warn", "error"},
		RunE: func(cmd *cobra.Command, args []string) error {
			level := ""
			if len(args) == 1 {
				level = args[0]
				if _, err := loglevel.Check(level, d); err != nil {
					return err
				}
			}
			c, err := config.LoadAgent(file)
			if err != nil {
				return err
			}
			state, err := runagent.AskLevel(cmd.Context(), c.StateDir, level, d)
			if err != nil {
				return err
			}
			if level != "" {
				cli.Linef(cmd.ErrOrStderr(), "Set the agent's log level to %s", level)
			}
			return out.Print(cmd.OutOrStdout(), state, func() cli.Table {
				return cli.Table{Rows: [][]string{{"The agent " + state.String() + "."}}}
			})
		},
	})
	out.Flag(cmd)
	cmd.Flags().StringVarP(&file, "config", "c", "/etc/countersign/agent.yaml", "the agent's configuration file")
	cmd.Flags().DurationVar(&d, "for", loglevel.DefaultFor, "how long the level applies, at most 24h")
	return cmd
}
