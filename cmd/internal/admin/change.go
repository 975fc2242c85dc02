package admin

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
)

// outcome is the answer to a change, or to its dry run.
type outcome struct {
	value    any              // for -o json; it has a field for the warnings
	warnings *[]string        // that field
	table    func() cli.Table // nil: only -o json and yaml print anything
}

// omitsRecord reports whether the command leaves out the record that it has saved, because the confirmation names it.
func (a *admin) omitsRecord(cmd *cobra.Command) bool {
	return a.behaviours[cmd].brief && a.confirms(cmd) && !a.out.Wide()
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

// change connects, has do make one change, and prints the outcome with its effects.
func (a *admin) change(cmd *cobra.Command, do func(context.Context, *client.Reporting) (outcome, error)) error {
	return a.connect(cmd, func(ctx context.Context, plain *grpc.ClientConn) error {
		conn := client.AskEffects(plain)
		out, err := do(ctx, conn)
		return a.printChange(cmd, out, conn.Effects, err)
	})
}

// printChange prints the outcome of a change with its effects, or returns the change's error.
func (a *admin) printChange(cmd *cobra.Command, out outcome, effects *adminv1.PreviewResponse, err error) error {
	refusal := refuseIfStrict(cmd, blocking(effects))
	if err != nil && refusal != nil && !isDryRun(cmd) { // of all failures, only a strict refusal comes with effects
		warn(cmd, effects.Warnings...)
		return errors.Join(a.printIfJSON(cmd, effects), refusal)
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

	who := whoChanges{effects.GetGains(), effects.GetLosses(), effects.GetNamedWarnings()}
	out.value = withInUse(cli.Merged{out.value, who}, effects.GetInUse())
	err = a.printRecord(cmd, out.value, out.table)
	if isDryRun(cmd) {
		return cmp.Or(err, refusal)
	}
	return err
}

// printRecord prints a record unless the command is brief. Without a table, only -o json and yaml print anything.
func (a *admin) printRecord(cmd *cobra.Command, value any, table func() cli.Table) error {
	if table == nil || a.omitsRecord(cmd) {
		return a.printIfJSON(cmd, value)
	}
	return a.out.Print(cmd.OutOrStdout(), value, table)
}

func (a *admin) printIfJSON(cmd *cobra.Command, value any) error {
	if !a.out.JSON() {
		return nil
	}
	return a.out.Print(cmd.OutOrStdout(), value, nil)
}
