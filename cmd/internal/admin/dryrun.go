package admin

import (
	"cmp"
	"context"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/internal/text/prose"
)

// previewCall is a method of the Preview service.
type previewCall[Req any] = func(adminv1.PreviewClient, context.Context, Req,
	...grpc.CallOption) (*adminv1.PreviewResponse, error)

// askPreview asks what a change would do, and prints it.
func askPreview[Req any](a *admin, cmd *cobra.Command, call previewCall[Req], req Req) error {
	return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		res, err := call(adminv1.NewPreviewClient(conn), ctx, req)
		return a.printPreview(cmd, res, err)
	})
}

func (a *admin) printPreview(cmd *cobra.Command, res *adminv1.PreviewResponse, err error) error {
	if err != nil {
		return err
	}
	warn(cmd, res.Warnings...)
	err = a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return previewTable(res) })
	if n := blocking(res); err == nil && n > 0 && callsStrictly(cmd) {
		return refusedByStrict(n)
	}
	return err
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

// nothingChanged is the last line of a dry run.
const nothingChanged = "Nothing was changed (--dry-run)"

// previewer says who makes a command's dry run.
type previewer int

const (
	// memberTries is for a command that makes its change with one call, which is sent to Preview.Try instead.
	memberTries previewer = iota + 1
	// ownPreview is for a command that asks isDryRun.
	ownPreview
)

func isDryRun(cmd *cobra.Command) bool {
	dry, _ := cmd.Flags().GetBool("dry-run") // false without the flag
	return dry
}

// try runs a command up to its first change, and prints what the member says that the change would do.
func (a *admin) try(cmd *cobra.Command, args []string, b behaviour, run func() error) error {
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
	if b.addToPreview != nil {
		b.addToPreview(cmd, args, trial.Preview)
	}
	return a.printPreview(cmd, trial.Preview, nil)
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
