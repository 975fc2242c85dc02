package member

import (
	"context"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// ready says why the member cannot issue now; nil if it can.
func (m *member) ready() error {
	if s := m.serving.Load(); s != nil {
		return s.Ready()
	}
	return m.starting()
}

// startTime is how long a member that is not ready counts as starting. After that, every caller is told the reason.
const startTime = 30 * time.Second

func (m *member) isStarting() bool { return time.Since(m.started) < startTime && m.ready() != nil }

// whenReady calls ready once the member can issue.
func (m *member) whenReady(ctx context.Context, ready func()) error {
	for m.server.Ready() != nil {
		if !retry.Sleep(ctx, 20*time.Millisecond) {
			return nil
		}
	}
	ready()
	return nil
}

// starting explains why there is no server yet.
func (m *member) starting() error {
	if text := m.kekWait.Load(); text != nil {
		return fmt.Errorf("%w: this member is waiting for its seal key (seal.key): %s",
			identity.ErrUnavailable, *text)
	}
	if text := m.newCAWait.Load(); text != nil {
		return fmt.Errorf("%w: %s", identity.ErrUnavailable, *text)
	}
	if f := m.forming.Load(); f != nil {
		if text := f.why.Load(); text != nil {
			return fmt.Errorf("%w: this member is looking for its cluster: %s", identity.ErrUnavailable, *text)
		}
	}
	return fmt.Errorf("%w: this member is starting", identity.ErrUnavailable)
}

// healthWarnings lists the problems that need attention although the member issues.
func (m *member) healthWarnings() []string {
	if s := m.serving.Load(); s != nil {
		return s.Degraded()
	}
	return nil
}

// degraded lists the parts of this member that do not work as configured, except those in probeSettings.
func (m *member) degraded() []string {
	out := slices.Concat(m.stalls(), slices.DeleteFunc(m.audit.Degraded(), namesCollector), m.acmeTrouble(),
		m.publisher.Degraded(), m.level.Degraded())
	if s := tokenExpiryWarning("ca.upstream.vault", m.upstreamVault); s != "" {
		out = append(out, s)
	}
	if m.webhook != nil {
		out = append(out, m.webhook.Faults()...)
	}
	if m.backups == nil {
		return out
	}
	if err := m.backups.Health(); err != nil {
		out = append(out, err.Error())
	}
	return out
}
