package service

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"time"
)

// State is what systemd says about a service.
type State struct {
	Name    string // without ".service"
	Enabled bool
	Active  string // such as active, activating, inactive or failed
	Result  string // of its last run, such as success or exit-code
	Status  string // the last line from its health.Notifier, which may be empty
}

// ErrNoSystemd means that systemd does not run this machine.
var ErrNoSystemd = errors.New("this machine does not run systemd")

// States returns the services whose names match one of the patterns. That includes the stopped instances of a template
// if they are enabled, because systemd keeps those loaded.
func States(ctx context.Context, patterns ...string) ([]State, error) {
	if _, err := os.Stat("/run/systemd/system"); err != nil {
		return nil, ErrNoSystemd
	}
	ctx, cancel := context.WithTimeout(ctx, 15*time.Second)
	defer cancel()

	// Without --all, a pattern matches no inactive unit.
	args := []string{"show", "--all", "--property=Id,LoadState,UnitFileState,ActiveState,Result,StatusText"}
	for _, pattern := range patterns {
		args = append(args, pattern+".service")
	}
	out, err := exec.CommandContext(ctx, "systemctl", args...).Output()
	if failed, ok := errors.AsType[*exec.ExitError](err); ok && len(failed.Stderr) > 0 {
		return nil, fmt.Errorf("systemctl says %q", strings.TrimSpace(string(failed.Stderr)))
	}
	if err != nil {
		return nil, fmt.Errorf("running systemctl: %w", err)
	}

	var states []State
	for text := range strings.SplitSeq(string(out), "\n\n") {
		if u := parseUnit(text); u["Id"] != "" && u["LoadState"] != "not-found" {
			states = append(states, State{
				Name: strings.TrimSuffix(u["Id"], ".service"), Active: u["ActiveState"], Result: u["Result"],
				Enabled: strings.HasPrefix(u["UnitFileState"], "enabled"), Status: u["StatusText"],
			})
		}
	}
	return states, nil
}
