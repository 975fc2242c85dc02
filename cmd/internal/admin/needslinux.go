//go:build !linux

package admin

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/configcheck"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/member/backups"
)

// This file replaces the commands that run a member or use its files, so that other systems do not link the member.

func devCommand() *cobra.Command              { return cli.NeedsLinux("dev") }
func initCommand() *cobra.Command             { return cli.NeedsLinux("init") }
func serverRun() *cobra.Command               { return cli.NeedsLinux("run") }
func controllerCommand(*admin) *cobra.Command { return cli.NeedsLinux("controller") }
func recoverCommand() *cobra.Command          { return cli.NeedsLinux("recover") }
func backupRestore(*admin) *cobra.Command     { return cli.NeedsLinux("restore") }
func backupRehearse(*admin) *cobra.Command    { return cli.NeedsLinux("rehearse") }

func verifyBackup(*cobra.Command, *config.Server, io.ReadSeeker) (*backups.StateReport, error) {
	return nil, fmt.Errorf("%w: verifying a backup needs Linux: leave out the key to see its header",
		identity.ErrPrecondition)
}

// prompt is refused: it could not keep the further lines of a pasted value from reaching the shell.
func prompt(*cobra.Command, string) ([]byte, error) {
	return nil, fmt.Errorf("%w: typing a secret needs Linux: use --file or a pipe", identity.ErrInvalid)
}

func runOfflineAsMember(*cobra.Command) {}

func preflight(_ context.Context, r *configcheck.Report) error {
	r.NotChecked = append(r.NotChecked, "the steps of a start, which need Linux")
	return nil
}
