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
	"countersign.io/countersign/server/member/backups"
)

// This file replaces the commands that run a member or use its files, so that other systems do not link the member.

func devCommand(*admin) *cobra.Command        { return cli.NeedsLinux("dev") }
func initCommand() *cobra.Command             { return cli.NeedsLinux("init") }
func serverRun() *cobra.Command               { return cli.NeedsLinux("run") }
func controllerCommand(*admin) *cobra.Command { return cli.NeedsLinux("controller") }
func recoverCommand(*admin) *cobra.Command    { return cli.NeedsLinux("recover") }
func allowNewCACommand(*admin) *cobra.Command { return cli.NeedsLinux("allow-new-ca") }
func backupRestore(*admin) *cobra.Command     { return cli.NeedsLinux("restore") }
func backupRehearse(*admin) *cobra.Command    { return cli.NeedsLinux("rehearse") }

func verifyBackup(*cobra.Command, *config.Server, io.ReadSeeker) (*backups.StateReport, error) {
	return nil, fmt.Errorf("%w: a backup can be verified only on Linux. To see just its header, omit --key and "+
		"--config",
		identity.ErrPrecondition)
}

// prompt is refused: it could not keep the further lines of a pasted value from reaching the shell.
func prompt(*cobra.Command, string) ([]byte, error) {
	return nil, fmt.Errorf("%w: the prompt for a secret works only on Linux. Use --file or a pipe", identity.ErrInvalid)
}

func (fileUse) asOwner(_ *cobra.Command, run func() error) error { return run() }

func preflight(_ context.Context, r *configcheck.Report) error {
	r.NotChecked = append(r.NotChecked, "the startup checks, which run only on Linux")
	return nil
}
