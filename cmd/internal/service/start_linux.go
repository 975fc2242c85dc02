package service

import (
	"context"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"countersign.io/countersign/identity"
)

// Service is a systemd service that reports its readiness through a health.Notifier.
type Service struct {
	name, file string
	reason     string // why it was last not ready; systemd forgets that at each restart
}

// Find returns the named service, or nil unless systemd runs it with that configuration file.
func Find(ctx context.Context, name, file string) *Service {
	if unitOf(ctx, name, file) == nil {
		return nil
	}
	return &Service{name: name, file: file, reason: "it has reported nothing"}
}

// Start enables and starts the service without waiting for it, and reports whether either was necessary.
func (s *Service) Start(ctx context.Context) (changed bool, err error) {
	u := unitOf(ctx, s.name, s.file)
	if err := ctx.Err(); err != nil {
		return false, err
	}
	running := u["ActiveState"] == "active" || u["ActiveState"] == "activating"
	if running && u["UnitFileState"] == "enabled" {
		return false, nil
	}
	return true, s.control(ctx, "enable", "--now", "--no-block")
}

// Stop disables and stops the service.
func (s *Service) Stop(ctx context.Context) error { return s.control(ctx, "disable", "--now") }

// Ready returns nil, or what the service waits for. A unit stays active when its process stops being ready, as a banned
// agent does, so the status text counts too.
func (s *Service) Ready(ctx context.Context) error {
	u := unitOf(ctx, s.name, s.file)
	switch status := u["StatusText"]; {
	case strings.HasPrefix(status, "ready"):
		if u["ActiveState"] == "active" {
			return nil
		}
	case status != "":
		s.reason = strings.TrimPrefix(status, "not ready: ")
	}
	return fmt.Errorf("%w: the service %s is not ready: %s", identity.ErrUnavailable, s.name, s.reason)
}

// control lets systemctl finish even if the caller is interrupted. It runs in its own process group, where a second
// Ctrl-C or the terminal's hangup cannot end it between disabling the service and stopping it.
func (s *Service) control(ctx context.Context, args ...string) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
	defer cancel()

	cmd := exec.CommandContext(ctx, "systemctl", append(args, "--no-ask-password", s.name+".service")...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("systemctl cannot %s %s (%w): %s", args[0], s.name, err, strings.TrimSpace(string(out)))
	}
	return nil
}
