package node

import (
	"context"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/internal/telemetry/diagnostics"
)

func debugCommand() *cobra.Command {
	var d cli.Debug
	var out cli.Output
	var pid int
	var timeout time.Duration
	cmd := &cobra.Command{
		Use: "debug --write FILE", Short: "Save profiles, metrics and settings of an agent or a proxy",
		Args: cobra.NoArgs,
		Long: `Profile a running agent, sidecar, proxy, exec or gateway, and save one .tar.gz. Run it as root or as that process's
user, on its machine or in its container.

` + cli.DebugHelp,
		Example: `  countersign-agent debug --duration 30s --write debug.tar.gz
  kubectl exec web-0 -c countersign-proxy -- countersign-agent debug --write - > debug.tar.gz`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := checkLimits(cmd.Flags()); err != nil {
				return err
			}
			return d.Save(cmd, &out, func(add cli.AddPart) error {
				return d.Receive(cmd.Context(), timeout, add, func(ctx context.Context, add cli.AddPart) error {
					return diagnostics.AskLocal(ctx, pid, d.Duration, add)
				})
			})
		},
	}
	out.Flag(cmd)
	d.Flags(cmd)
	cmd.Flags().IntVar(&pid, "pid", 0, "ID of the process to profile, if several are running")
	cmd.Flags().DurationVar(&timeout, "timeout", 15*time.Second, "how long to wait for the process, beyond --duration")
	return cmd
}

// flagSettings returns the settings of a command that has no configuration file. Its arguments are left out.
func flagSettings(flags *pflag.FlagSet) diagnostics.Settings {
	s := diagnostics.Settings{}
	flags.VisitAll(func(f *pflag.Flag) {
		var value any = f.Value.String()
		if list, ok := f.Value.(pflag.SliceValue); ok {
			value = list.GetSlice()
		} else if on, err := flags.GetBool(f.Name); err == nil {
			value = on
		} else if d, err := flags.GetDuration(f.Name); err == nil {
			value = d
		}
		s.Set("--"+f.Name, value)
	})
	return s
}
