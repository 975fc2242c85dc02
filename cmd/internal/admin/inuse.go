package admin

import (
	"fmt"

	"github.com/spf13/cobra"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

// askInUse makes the command's previews say what is in use and would be cut.
func askInUse(cmd *cobra.Command) { cmd.SetContext(callmeta.AskInUse(cmd.Context())) }

// inUseLines returns nothing for a change that can take nothing from a workload.
func inUseLines(u *adminv1.InUse) (lines []string) {
	if u == nil {
		return nil
	}

	for _, c := range u.Cuts {
		label := "In use and would be cut: "
		if c.Uncertain {
			label = "In use and may be cut: "
		}
		lines = append(lines, label+identity.Printable(c.Text))
	}
	if u.Omitted > 0 {
		lines = append(lines, fmt.Sprintf("In use and not listed: %d more", u.Omitted))
	}
	if len(lines) == 0 {
		lines = append(lines, "No identity, call or secret that the members see in use would be cut")
	}
	for _, gap := range u.Gaps {
		lines = append(lines, "Not seen: "+identity.Printable(gap))
	}
	return lines
}

// endOfDryRun returns the last rows of a dry run's table.
func endOfDryRun(u *adminv1.InUse) (rows [][]string) {
	for _, line := range inUseLines(u) {
		rows = append(rows, []string{line})
	}
	return append(rows, []string{nothingChanged})
}

// withInUse adds the field in_use to what -o json prints, if there is such an answer.
func withInUse(value any, u *adminv1.InUse) any {
	if u == nil {
		return value
	}
	return cli.Merged{value, map[string]any{"in_use": cli.Merged{u}}} // Merged prints a message as -o json does
}
