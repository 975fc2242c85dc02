package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/configcheck"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/errtext"
	"countersign.io/countersign/internal/text/prose"
)

// ConfigCommand returns the config command of a program that checks files by check, and by default the file usual.
// preflight runs the steps of the program's start that change nothing.
func ConfigCommand(program, usual string, check func(path string) (*configcheck.Report, error),
	preflight func(context.Context, *configcheck.Report) error) *cobra.Command {
	var out Output
	var strict bool
	cmd := &cobra.Command{
		Use: "check [FILE]", Short: "Check a configuration file without starting anything",
		Args: cobra.MaximumNArgs(1),
		Long: `Check a configuration file as the service does at startup, and report all errors at once.
The exit code is 2 if there is one. An upstream CA on disk under which the member could not sign is an error too.
A problem that depends on the machine, such as a missing file, is only a warning, but can still prevent the start.
Another file that the service needs only later and could not use, such as a backup key, is a warning as well.
With --strict, a warning makes the exit code 2 too.
The output lists what was not checked.
Run by root, it checks as the service's user. It changes nothing and connects to nothing, so the service may be
running. FILE is ` + usual + ` by default.`,
		Example: "  " + program + " config check " + usual,
		RunE: func(cmd *cobra.Command, args []string) error {
			r, err := check(append(args, usual)[0])
			if err != nil {
				return err
			}
			r.NotChecked = []string{"whether ports are free, and whether other machines answer"}
			if err := preflight(cmd.Context(), r); err != nil {
				return err
			}
			err = out.Print(cmd.OutOrStdout(), r, func() Table {
				rows := [][]string{{identity.Printable(r.File + " is valid: " + r.Summary)}}
				for _, w := range r.Warnings {
					rows = append(rows, []string{identity.Printable("warning: " + errtext.OnePrefix(w))})
				}
				for _, what := range r.NotChecked {
					rows = append(rows, []string{"Not checked: " + what})
				}
				return Table{Rows: rows, Messages: true}
			})
			if err == nil && strict && len(r.Warnings) > 0 {
				return fmt.Errorf("%w: the configuration %s has %s, and --strict allows none",
					identity.ErrInvalid, r.File, prose.Count(len(r.Warnings), "warning", "warnings"))
			}
			return err
		},
	}
	out.Flag(cmd)
	cmd.Flags().BoolVar(&strict, "strict", false, "fail if there is a warning")
	group := &cobra.Command{Use: "config", Short: "Work with configuration files"}
	group.AddCommand(cmd)
	return group
}
