package agent

import (
	"context"
	"log/slog"

	"countersign.io/countersign/agent/internal/state"
	"countersign.io/countersign/internal/task"
)

// A machine behind a load balancer may be unable to reach the members' own addresses, and an attestation waits three
// seconds for each of them. So after a reboot, the agent begins with the address that worked last.

// recallAddress runs after the key file and the state directory were read.
func (a *Agent) recallAddress() {
	if a.cfg.KeyFile != "" {
		last := state.ReadLastAddress(a.cfg.KeyFile).For(a.trustDomain().Name(), a.cfg.Servers)
		a.link.SetBootOrder(last, a.memory.fallback)
	}
}

// rememberAddress saves the address of each new session until ctx ends.
func (a *Agent) rememberAddress(ctx context.Context) {
	if a.cfg.KeyFile == "" {
		return
	}

	task.Task{
		Name: "remember the member's address", ReportedBy: "the note on key_file", Wake: a.connected, Log: a.log,
		Level: slog.LevelDebug, Message: "cannot save the member's address, so the next start may be slower",
	}.Every(ctx, task.OnWake, func(context.Context) error {
		address, _ := a.link.Status()
		if address == "" {
			return nil
		}
		last := state.LastAddress{TrustDomain: a.trustDomain().Name(), Servers: a.cfg.Servers, Address: address}
		return last.Save(a.cfg.KeyFile)
	})
}
