package setup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"syscall"
	"time"

	"countersign.io/countersign/cmd/internal/exit"
	systemd "countersign.io/countersign/cmd/internal/service"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/member/backups"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/server/member/firststart"
)

// This file has the role restore. It sets a machine up as a first member, but gives it the data of a backup instead of
// a grant. So wherever the command fails or is interrupted, the member waits and creates no CA.

// withdrawGrants cancels what an earlier "init first" or "server allow-new-ca" has allowed. Whoever tries a restore has
// had a CA, so this happens even if the command is rejected.
func (a *Answers) withdrawGrants() error {
	err := firststart.CancelForRestore(a.dataDir(), time.Now())
	if c, invalid := config.LoadServer(a.service().file); invalid == nil && a.edited() {
		err = errors.Join(err, firststart.CancelForRestore(c.DataDir, time.Now()))
	}
	return err
}

// checkBackup runs before init writes anything. init never replaces a key, so a wrong one must not be installed.
func (a *Answers) checkBackup(ctx context.Context, c *config.Server) error {
	if a.found.joined {
		return checkRestoredData(c)
	}
	if a.production.given == nil {
		return nil
	}

	c = c.WithBackupKey(a.production.given)
	open := func(systemd.View) error { return backups.CheckOpens(ctx, c, a.Backup) }
	if config.IsBucket(a.Backup) { // its credentials are in a file of the member's user
		return systemd.Inspect(ctx, a.service().unit, a.service().file, c.DataDir, open)
	}
	return open(systemd.View{})
}

// checkRestoredData keeps a repeated command from starting a CA that was created in place of a restore. The other
// members would join it, and no agent would trust them.
func checkRestoredData(c *config.Server) error {
	created, err := datadir.CreatedCA(c)
	if err != nil || !created {
		return err
	}
	return fmt.Errorf("%w: nothing was restored, because the member in %s has created a CA of its own. If that is "+
		"the CA that you want, you need no restore. Otherwise stop the member, move that directory away, and repeat "+
		"the command", identity.ErrPrecondition, c.DataDir)
}

// restore runs "backup restore" as another process, because that command must become the member's user.
func (a *Answers) restore(ctx context.Context, out, stderr io.Writer) error {
	if a.found.joined {
		fmt.Fprintf(out, "Restored nothing, because %s already holds the data of an earlier restore\n", a.found.dataDir)
		return nil
	}

	var report bytes.Buffer
	cmd := exec.CommandContext(ctx, "/proc/self/exe", "backup", "restore", "-c", a.service().file)
	cmd.Args[0], cmd.Stdout, cmd.Stderr = "countersign", out, stderr
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	if a.JSON {
		cmd.Args, cmd.Stdout = append(cmd.Args, "-o", "json"), &report
	}
	cmd.Args = append(cmd.Args, "--", a.Backup)

	err := cmd.Run()
	if ended, ok := errors.AsType[*exec.ExitError](err); ok && ended.Exited() {
		fmt.Fprintln(stderr, "The member has no data yet, and creates no CA. Correct the cause, and repeat this "+
			"command with --ensure.")
		return &exit.Error{Code: ended.ExitCode()}
	}
	if err != nil {
		return fmt.Errorf("the restore did not finish (%w). Repeat this command with --ensure", err)
	}
	a.result.Changed, a.result.Joined, a.result.Restored = true, true, report.Bytes()
	return nil
}
