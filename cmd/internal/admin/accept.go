package admin

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/mesh/rulefile"
)

// addAcceptFlag adds --accept to a command whose change the members may refuse for a side effect.
func addAcceptFlag(cmd *cobra.Command) {
	cmd.Flags().StringSlice("accept", nil,
		"make the change despite the side effect or warning with this `NAME` (repeatable; docs/reference/warnings.md)")
	_ = cmd.RegisterFlagCompletionFunc("accept",
		cobra.FixedCompletions(rulefile.WarningNames(), cobra.ShellCompDirectiveNoFileComp))
}

// accepted returns the values of --accept.
func accepted(cmd *cobra.Command) []string {
	names, _ := cmd.Flags().GetStringSlice("accept") // none without the flag
	return names
}

// checkAccepted rejects a misspelled name, which would accept nothing.
func checkAccepted(cmd *cobra.Command) error {
	known := rulefile.WarningNames()
	for _, name := range accepted(cmd) {
		if slices.Contains(known, name) {
			continue
		}
		advice := "See docs/reference/warnings.md for the names"
		if near := typed.Nearest(name, known); len(near) > 0 {
			advice = "Did you mean " + typed.Or(near) + "?"
		}
		return fmt.Errorf("%w: --accept %.40q is not the name of a warning. %s", identity.ErrInvalid, name, advice)
	}
	return nil
}

// accepting passes --accept on to the member, if the command has that flag.
func accepting(ctx context.Context, cmd *cobra.Command) context.Context {
	if cmd.Flags().Lookup("accept") == nil {
		return ctx
	}
	return callmeta.Accept(ctx, callmeta.ByFlag, accepted(cmd)...)
}
