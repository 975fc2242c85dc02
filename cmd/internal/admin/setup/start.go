package setup

import (
	"context"
	"errors"
	"fmt"
	"io"

	"countersign.io/countersign/cmd/internal/cli"
	systemd "countersign.io/countersign/cmd/internal/service"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
)

// findUnit runs before init writes anything, so that --start changes nothing on a machine where it cannot work.
func (a *Answers) findUnit(ctx context.Context) error {
	s := a.service()
	a.unit = systemd.Find(ctx, s.unit, s.file)
	if a.unit == nil {
		return fmt.Errorf("%w: --start found no systemd service %s that reads %s. Install the package, or omit "+
			"--start and start the program yourself", identity.ErrPrecondition, s.unit, s.file)
	}
	return nil
}

// start never restarts a service. An agent reads a new token by itself, and systemd restarts a member that has failed.
func (a *Answers) start(ctx context.Context, out, progress io.Writer) error {
	name := a.service().unit
	started, err := a.unit.Start(ctx)
	if err != nil {
		return err
	}
	if started {
		a.result.Changed = true
		fmt.Fprintln(out, "Enabled and started the service", name)
	}

	err = cli.Wait(ctx, progress, a.Wait, a.unit.Ready)
	if err == nil {
		a.result.Joined = true
		fmt.Fprintf(out, "The service %s is ready\n", name)
		return nil
	}

	// A rebuilt first member refuses to start while its peers answer. If it kept trying, it would create a second CA at
	// the first moment in which they do not.
	outcome := "The service keeps trying"
	if has, unknown := hasData(a.found.dataDir); a.Role == RoleFirst && !has && unknown == nil {
		if failed := a.unit.Stop(context.WithoutCancel(ctx)); failed != nil {
			return errors.Join(err, failed)
		}
		outcome = "The service is now stopped and disabled, so that it cannot create a CA unattended"
	}
	return fmt.Errorf("%w\n%s. To see its log, run: `journalctl -u %s`", err, outcome, name)
}

// adviseStart says how to start the service without --start.
func (a *Answers) adviseStart(out io.Writer) {
	s := a.service()
	command := s.command + " -c " + shellword.Quote(s.file)
	if a.packagedUser() != nil {
		command = "systemctl enable --now " + s.unit
	}
	fmt.Fprintf(out, "\nTo start the service, run:\n\n  %s\n", command)
}
