package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

const strictUsage = "if the change causes a warning, change nothing and exit with 1"

// outcome is the answer to a change, or to its dry run.
type outcome struct {
	value    any              // for -o json; it has a field for the warnings
	warnings *[]string        // that field
	table    func() cli.Table // nil: only -o json and yaml print anything
	preview  bool             // value is a preview, which has the gains and losses already
}

// previewed is the outcome of a call of the Preview service.
func previewed(res *adminv1.PreviewResponse, err error) (outcome, error) {
	if err != nil {
		return outcome{}, err
	}
	return outcome{res, &res.Warnings, func() cli.Table { return previewTable(res) }, true}, nil
}

// nothingReturned is the outcome of a call that returns nothing.
func nothingReturned(_ *adminv1.Empty, err error) (outcome, error) {
	value := &struct {
		Warnings []string `json:"warnings"`
	}{}
	return outcome{value: value, warnings: &value.Warnings}, err
}

// whoChanges is what a change adds to its answer in -o json.
type whoChanges struct {
	Gains  []string           `json:"gains"`
	Losses []string           `json:"losses"`
	Named  []*adminv1.Warning `json:"named_warnings"`
}

// change connects, has do make or preview one change, and prints the outcome with its effects.
func (a *admin) change(cmd *cobra.Command, do func(context.Context, *client.Reporting) (outcome, error)) error {
	return a.connect(cmd, func(ctx context.Context, plain *grpc.ClientConn) error {
		conn := client.AskEffects(plain, callsStrictly(cmd))
		out, err := do(ctx, conn)
		return a.printChange(cmd, out, conn.Effects, err)
	})
}

// printChange prints the outcome of a change with its effects, or returns the change's error.
func (a *admin) printChange(cmd *cobra.Command, out outcome, effects *adminv1.PreviewResponse, err error) error {
	if err != nil && blocking(effects) > 0 && callsStrictly(cmd) && !isDryRun(cmd) { // only a strict refusal has both
		warn(cmd, effects.Warnings...)
		return errors.Join(a.printIfJSON(cmd, effects), refusedByStrict(blocking(effects)))
	} else if err != nil {
		return err
	}
	for _, w := range effects.GetWarnings() {
		if !slices.Contains(*out.warnings, w) {
			*out.warnings = append(*out.warnings, w)
		}
	}
	if effects == nil {
		*out.warnings = append(*out.warnings, "the member did not report who gains or loses access")
	}
	warn(cmd, *out.warnings...)
	if !out.preview {
		who := whoChanges{effects.GetGains(), effects.GetLosses(), effects.GetNamedWarnings()}
		out.value = withInUse(cli.Merged{out.value, who}, effects.GetInUse())
	}
	if out.table == nil {
		err = a.printIfJSON(cmd, out.value)
	} else {
		err = a.out.Print(cmd.OutOrStdout(), out.value, out.table)
	}
	if n := blocking(effects); err == nil && n > 0 && isDryRun(cmd) && callsStrictly(cmd) {
		return refusedByStrict(n)
	}
	return err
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

func (a *admin) printIfJSON(cmd *cobra.Command, value any) error {
	if !a.out.JSON() {
		return nil
	}
	return a.out.Print(cmd.OutOrStdout(), value, nil)
}

func refusedByStrict(warnings int) error {
	return fmt.Errorf("%w: nothing was changed, because --strict is set and the change causes %s. To make the change "+
		"anyway, omit --strict", identity.ErrPrecondition, prose.Count(warnings, "warning", "warnings"))
}
