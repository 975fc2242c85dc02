package agent

import (
	"context"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/internal/task/retry"
)

// lastReportTime is how long a stopping agent waits for a member to take its last report.
const lastReportTime = 2 * time.Second

// ReportHeldSecrets tells the members which versions of secrets the workloads have, for "countersign secret uses". A
// call replaces the earlier report, and the caller must not modify it afterwards.
func (a *Agent) ReportHeldSecrets(held *nodev1.HeldSecrets) {
	if len(held.Held) > 0 {
		a.hasHeldSecrets.Store(true)
	}
	a.heldSecrets.Store(held)
	a.reportChanged.Notify()
}

// takeHeldSecrets returns the report, unless this stream has carried it.
func (a *Agent) takeHeldSecrets(s *syncStream) []*nodev1.SyncRequest {
	held := a.heldSecrets.Load()
	if held == s.sentSecrets {
		return nil
	}
	s.sentSecrets = held
	return []*nodev1.SyncRequest{heldRequest(held)}
}

// reportWorkloadExit tells the members that the workload holds no secret any more. A lost connection does not show
// that, so they would go on waiting for it in each rotation. The context linked ends once a member has the report.
func (a *Agent) reportWorkloadExit(linked context.Context) {
	if !a.cfg.OutlivesWorkload || !a.hasHeldSecrets.Load() {
		return
	}
	a.leaving.Store(true)
	a.reportChanged.Notify()
	retry.Sleep(linked, lastReportTime)
}

// sendLastReport closes the stream after an empty report. The member reads that before it closes its own side.
func (s *syncStream) sendLastReport() {
	if err := s.Stream.Send(heldRequest(&nodev1.HeldSecrets{})); err == nil {
		_ = s.Stream.CloseSend() // it never fails
	}
	<-s.Done()
}

func heldRequest(held *nodev1.HeldSecrets) *nodev1.SyncRequest {
	return &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Secrets: held}}}
}
