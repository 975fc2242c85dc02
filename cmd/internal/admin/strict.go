package admin

import (
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

func callsStrictly(cmd *cobra.Command) bool {
	strict, _ := cmd.Flags().GetBool("strict") // false without the flag
	return strict
}

// refuseIfStrict returns the error of a strict command whose change has that many warnings, and otherwise nil.
func refuseIfStrict(cmd *cobra.Command, warnings int) error {
	if warnings == 0 || !callsStrictly(cmd) {
		return nil
	}
	return fmt.Errorf("%w: nothing was changed, because --strict is set and the change causes %s. To make the change "+
		"anyway, omit --strict", identity.ErrPrecondition, prose.Count(warnings, "warning", "warnings"))
}

// warnFirst prints the warnings of a change that is still to be made. With --strict, it returns the refusal.
func warnFirst(cmd *cobra.Command, warnings ...string) error {
	warn(cmd, warnings...)
	return refuseIfStrict(cmd, len(warnings))
}

// warned is an answer, or a part of one, that has warnings.
type warned interface {
	GetWarnings() []string
	GetNamedWarnings() []*adminv1.Warning
}

// warningsOf also returns those of an answer that names none, such as one that a command has made. They stop --strict.
func warningsOf(answer warned) []*adminv1.Warning {
	all := slices.Clone(answer.GetNamedWarnings())
	for _, text := range answer.GetWarnings() {
		if len(answer.GetNamedWarnings()) == 0 {
			all = append(all, &adminv1.Warning{Text: text, Blocks: true})
		}
	}
	return all
}

// blocking counts the warnings that stop --strict.
func blocking(answer warned) int {
	return len(slices.DeleteFunc(warningsOf(answer), func(w *adminv1.Warning) bool { return !w.Blocks }))
}
