package admin

import (
	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/admin/client"
)

// judge says who decides whether a change has warnings.
type judge int

const (
	byMember judge = iota + 1
	// byCommand is for a command that looks ahead itself and calls warnFirst, or that calls change.
	byCommand
)

func callsStrictly(cmd *cobra.Command) bool {
	strict, _ := cmd.Flags().GetBool("strict") // false without the flag
	return strict
}

// warnFirst prints the warnings of a change that is still to be made. With --strict, it returns the refusal. In a
// dry run that the member tries, it leaves both to the preview, so that -o json has the warnings too.
func warnFirst(cmd *cobra.Command, warnings ...string) error {
	if isDryRun(cmd) {
		if trial := client.TrialFrom(cmd.Context()); trial != nil {
			trial.Warnings = append(trial.Warnings, warnings...)
			return nil
		}
	}
	warn(cmd, warnings...)
	if len(warnings) > 0 && callsStrictly(cmd) {
		return refusedByStrict(len(warnings))
	}
	return nil
}
