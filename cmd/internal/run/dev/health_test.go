package dev

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	runagent "countersign.io/countersign/cmd/internal/run/agent"
)

func TestAgentHealthAddressIsRecorded(t *testing.T) {
	n := newInstallation(t)
	d := &Domain{
		Dir: n.dir, TrustDomain: "dev.test", Listen: n.address(), Health: n.address(), AgentHealth: n.address(),
		Version: "dev", LogLevel: "warn",
	}
	file := runagent.HealthFile(filepath.Join(n.dir, "agent.sock"))
	n.start(func(ctx context.Context, log *slog.Logger, ready func()) error {
		d.Ready = func(_, _, _ string) { ready() }
		err := d.Run(ctx, log)
		if _, err := os.Stat(file); err == nil {
			t.Errorf("%s exists after dev has stopped, want it removed", file)
		}
		return err
	})
	if got, err := os.ReadFile(file); err != nil || string(got) != d.AgentHealth {
		t.Errorf("the recorded address is %q (%v), want %q", got, err, d.AgentHealth)
	}
}
