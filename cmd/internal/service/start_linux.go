package service

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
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

// Runs reports whether systemd runs the named service with that configuration file. Only root can ask systemd on a
// machine without D-Bus, so a package's unit file counts too.
func Runs(ctx context.Context, name, file string) bool {
	if unitOf(ctx, name, file) != nil {
		return true
	}
	if _, err := os.Stat("/run/systemd/system"); err != nil {
		return false
	}

	file, _ = filepath.Abs(file) // no unit names the empty result of a failure
	for _, dir := range []string{"/lib/systemd/system", "/usr/lib/systemd/system", "/usr/local/lib/systemd/system"} {
		text, _ := os.ReadFile(filepath.Join(dir, name+".service")) // at most one of them exists
		if strings.Contains(string(text), " -c "+file+"\n") {
			return true
		}
	}
	return false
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
	return true, control(ctx, s.name+".service", "enable", "--now", "--no-block")
}

// Stop disables and stops the service.
func (s *Service) Stop(ctx context.Context) error {
	return control(ctx, s.name+".service", "disable", "--now")
}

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
func control(ctx context.Context, unitName string, args ...string) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
	defer cancel()

	cmd := exec.CommandContext(ctx, "systemctl", append(args, "--no-ask-password", unitName)...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("systemctl cannot %s %s (%w): %s", args[0], unitName, err, strings.TrimSpace(string(out)))
	}
	return nil
}
