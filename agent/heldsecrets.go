package agent

import nodev1 "countersign.io/countersign/api/node/v1"

// ReportHeldSecrets tells the members which versions of secrets the workloads have, for "countersign secret uses". A
// call replaces the earlier report, and the caller must not modify it afterwards.
func (a *Agent) ReportHeldSecrets(held *nodev1.HeldSecrets) {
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
	return []*nodev1.SyncRequest{{Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Secrets: held}}}}
}
