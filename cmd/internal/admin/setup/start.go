package setup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"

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

	if !a.hasSchedule() {
		return nil
	}
	for _, timer := range []systemd.Timer{"countersign-check.timer", "countersign-rehearse.timer"} {
		switch {
		case timer.Loaded(ctx):
			a.timers = append(a.timers, timer)
		case a.Production: // otherwise the admin of an existing member may have masked the timer on purpose
			return fmt.Errorf("%w: --start enables %s, but that unit is missing or masked. Install the package or "+
				"unmask the unit, or omit --start", identity.ErrPrecondition, timer)
		}
	}
	return nil
}

// start never restarts a service. An agent reads a new token by itself, and systemd restarts a member that has failed.
func (a *Answers) start(ctx context.Context, out, progress io.Writer) error {
	// By default, a closed pipe or a lost terminal would end the process before it has disabled the service. Both count
	// as Ctrl-C instead, except for a hangup under nohup.
	lost := []os.Signal{syscall.SIGPIPE}
	if !signal.Ignored(syscall.SIGHUP) {
		lost = append(lost, syscall.SIGHUP)
	}
	ctx, stop := signal.NotifyContext(ctx, lost...)
	defer stop()

	name := a.service().unit
	started, err := a.unit.Start(ctx)
	if err != nil {
		return a.abandonStart(ctx, err, "The service may be enabled")
	}
	if started {
		a.result.Changed = true
		fmt.Fprintln(out, "Enabled and started the service", name)
	}

	if err := cli.Wait(ctx, progress, a.Wait, a.unit.Ready); err != nil {
		outcome := "The service keeps trying"
		if len(a.timers) > 0 {
			outcome += ". Once it is ready, repeat this command with --ensure to enable the timers"
		}
		return a.abandonStart(ctx, err, outcome)
	}
	a.result.Joined = true
	fmt.Fprintf(out, "The service %s is ready\n", name)
	return a.startTimers(ctx, out)
}

// startTimers runs once the member is ready, so that a start that is abandoned leaves no timer that can only fail.
func (a *Answers) startTimers(ctx context.Context, out io.Writer) error {
	for _, timer := range a.timers {
		started, err := timer.Start(ctx)
		if err != nil {
			return fmt.Errorf("%w\nThe member is running. To enable its timers, repeat this command with --ensure", err)
		}
		if started {
			a.result.Changed = true
			fmt.Fprintln(out, "Enabled and started", timer)
		}
	}
	return nil
}

// abandonStart disables a first member without data, and adds the service's state to the error of a start.
//
// Such a member may still hold the grant of init. If it kept trying, it would create a CA while nobody is watching, and
// that would be a second one if the machine has been rebuilt.
func (a *Answers) abandonStart(ctx context.Context, err error, outcome string) error {
	if has, unknown := hasData(a.found.dataDir); a.Role == RoleFirst && !has && unknown == nil {
		if failed := a.unit.Stop(ctx); failed != nil {
			return errors.Join(err, failed)
		}
		outcome = "The service is now stopped and disabled, so that it cannot create a CA unattended"
	}
	return fmt.Errorf("%w\n%s. To see its log, run: `journalctl -u %s`", err, outcome, a.service().unit)
}

// adviseStart says how to start the service without --start.
func (a *Answers) adviseStart(out io.Writer) {
	s := a.service()
	if a.Role == RoleFirst && !a.found.configured {
		a.adviseFirstStart(out)
	}
	if a.hasSchedule() && a.packagedUser() != nil {
		fmt.Fprintln(out, "\nTo start the service and its timers, repeat this command with --ensure and --start.")
		return
	}

	command := s.command + " -c " + shellword.Quote(s.file)
	if a.packagedUser() != nil {
		command = "systemctl enable --now " + s.unit
	}
	fmt.Fprintf(out, "\nTo start the service, run:\n\n  %s\n", command)
}
