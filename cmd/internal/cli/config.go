package cli

import (
	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/configcheck"
	"countersign.io/countersign/identity"
)

// ConfigCommand returns the config command of a program that checks files by check, and by default the file usual.
func ConfigCommand(program, usual string, check func(path string) (*configcheck.Report, error)) *cobra.Command {
	var out Output
	cmd := &cobra.Command{
		Use: "check [FILE]", Short: "Check a configuration file without starting anything",
		Args: cobra.MaximumNArgs(1),
		Long: `Check a configuration file as a start would, and report every fault at once. The exit code is 2 if there is one.
The command warns of certificate, key and token files that are missing on this machine. It changes nothing, and
connects to nothing. FILE is ` + usual + ` by default.`,
		Example: "  " + program + " config check " + usual,
		RunE: func(cmd *cobra.Command, args []string) error {
			r, err := check(append(args, usual)[0])
			if err != nil {
				return err
			}
			return out.Print(cmd.OutOrStdout(), r, func() Table {
				rows := [][]string{{identity.Printable(r.File + " is valid: " + r.Summary)}}
				for _, w := range r.Warnings {
					rows = append(rows, []string{identity.Printable("warning: " + w)})
				}
				return Table{Rows: rows}
			})
		},
	}
	out.Flag(cmd)
	group := &cobra.Command{Use: "config", Short: "Work with configuration files"}
	group.AddCommand(cmd)
	return group
}
