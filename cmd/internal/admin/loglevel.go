package admin

import (
	"context"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/internal/telemetry/loglevel"
)

// logLevelCommand returns countersign server log-level.
func logLevelCommand(a *admin) *cobra.Command {
	var d time.Duration
	cmd := cli.ReadArgument(cli.AsLevel, &cobra.Command{
		Use: "log-level [LEVEL]", Short: "Show a running member's log level, or change it for a time",
		Long: `Show the log level of the member that you connect to, or set it to debug, info, warn or error. The
configured level returns after --for, at a restart, or when you set it explicitly. A remote admin needs the role
on-call to change it.`,
		Example: `  countersign server log-level debug --for 10m
  kubectl -n countersign exec countersign-1 -- countersign server log-level debug`,
		Args: cobra.MaximumNArgs(1), ValidArgs: []string{"debug", "info", "warn", "error"},
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 1 {
				if _, err := loglevel.Check(args[0], d); err != nil {
					return err
				}
			}
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
				var res *adminv1.LogLevel
				if c := adminv1.NewLoggingClient(conn); len(args) == 0 {
					res, err = c.GetLogLevel(ctx, &adminv1.GetLogLevelRequest{})
				} else {
					res, err = c.SetLogLevel(ctx,
						&adminv1.SetLogLevelRequest{Level: args[0], Duration: durationpb.New(d)})
					a.confirm("Set the log level of member %s to %s", res.GetMember(), res.GetLevel())
				}
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
					return cli.Table{
						Header: []string{"MEMBER", "LEVEL", "UNTIL", "CONFIGURED"},
						Rows:   [][]string{{res.Member, res.Level, timeCell(res.Until), res.Configured}},
					}
				})
			})
		},
	})
	a.flags(cmd)
	cmd.Flags().DurationVar(&d, "for", loglevel.DefaultFor, "how long the level applies, at most 24h")
	return cmd
}
