package push

import (
	"sync/atomic"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/internal/task/retry"
)

// An agent leaves a member that is cut off from the leader, because that member learns of no revocation. The agent's
// stream carries this status, since a second stream for it would take a fifth of the member's memory.
//
// The status must not wait behind updates, so it uses neither a session's mailbox nor the hub's lock. Every message
// gets the status as it leaves, and a change has a sender of its own in case no other message is leaving.

// currentStatus says whether this member is current: see failover.CurrentService.
type currentStatus struct {
	value   atomic.Pointer[bool] // nil until SetCurrent
	changed retry.Broadcast
}

// SetCurrent tells the agents whether this member is ready and has just heard from a leader. It does not block. It must
// be called before a stream is served, because an agent leaves a member that sends no status.
func (s *Service) SetCurrent(current bool) {
	if before := s.current.value.Swap(&current); before == nil || *before != current {
		s.current.changed.Notify()
	}
}

// stampCurrent adds the status to a message. The caller holds the turn.
func (c *channel) stampCurrent(m *nodev1.SyncResponse) {
	m.Current = c.service.current.value.Load()
	c.sentCurrent = m.Current
}

// sendCurrent sends the status alone if it differs from that of the last message. So it never precedes the stream's
// first State.
func (c *channel) sendCurrent() error {
	return c.inTurn(func() error {
		current := c.service.current.value.Load()
		if c.sentCurrent == nil || *c.sentCurrent == *current {
			return nil
		}

		c.sentCurrent = current
		return c.BidiStreamingServer.Send(&nodev1.SyncResponse{Current: current})
	})
}
