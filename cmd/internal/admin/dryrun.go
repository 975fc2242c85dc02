package admin

import (
	"cmp"
	"slices"

	"github.com/spf13/cobra"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/internal/text/prose"
)

// nothingChanged is the last line of a dry run.
const nothingChanged = "Nothing was changed (--dry-run)"

// isDryRun is for a command's wording, and for a command that takes several steps or acts outside the members. A
// command that makes one change need not ask, because try keeps the change from being made.
func isDryRun(cmd *cobra.Command) bool {
	dry, _ := cmd.Flags().GetBool("dry-run") // false without the flag
	return dry
}

// try runs a command in a trial. If that stops it at a change, try prints what the change would do.
func (a *admin) try(cmd *cobra.Command, args []string, b behaviour, run func() error) error {
	askInUse(cmd)
	var trial client.Trial
	ctx := cmd.Context()
	cmd.SetContext(trial.Begin(ctx))
	err := run()
	cmd.SetContext(ctx)
	if trial.Preview == nil {
		refusal := warnFirst(cmd, trial.Warnings...) // a real run would have stopped there
		return cmp.Or(refusal, err)
	}

	addWarnings(trial.Preview, trial.Warnings)
	refusal := refuseIfStrict(cmd, blocking(trial.Preview))
	if b.addToPreview != nil {
		b.addToPreview(cmd, args, trial.Preview)
	}
	return cmp.Or(a.printPreview(cmd, trial.Preview), refusal)
}

// warnWithPreview is warnFirst, except that it leaves the warnings of a dry run to the preview, so that -o json has
// them too.
func warnWithPreview(cmd *cobra.Command, warnings ...string) error {
	if !isDryRun(cmd) {
		return warnFirst(cmd, warnings...)
	}
	trial := client.TrialFrom(cmd.Context())
	trial.Warnings = append(trial.Warnings, warnings...)
	return nil
}

// addWarnings adds a command's own warnings to a preview, so that they stop --strict.
func addWarnings(preview *adminv1.PreviewResponse, warnings []string) {
	preview.Warnings = append(preview.Warnings, warnings...)
	if len(preview.NamedWarnings) == 0 {
		return // warningsOf then counts every text
	}
	for _, text := range warnings {
		preview.NamedWarnings = append(preview.NamedWarnings, &adminv1.Warning{Text: text, Blocks: true})
	}
}

func (a *admin) printPreview(cmd *cobra.Command, res *adminv1.PreviewResponse) error {
	warn(cmd, res.Warnings...)
	return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return previewTable(res) })
}

func previewTable(res *adminv1.PreviewResponse) cli.Table {
	t := cli.Table{Names: []string{}}
	for _, e := range res.Effects {
		lines := []string{e}
		// Gains and losses name selectors, which must not be able to pose as our advice.
		if !slices.Contains(res.Gains, e) && !slices.Contains(res.Losses, e) {
			lines = prose.Lines(e)
		}
		for _, line := range lines {
			t.Rows = append(t.Rows, []string{line})
		}
	}
	t.Rows = append(t.Rows, endOfDryRun(res.InUse)...)
	return t
}
