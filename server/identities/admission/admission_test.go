package admission

import (
	"testing"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

// A join token is spent once, and only after the attempt is in the audit log.
func TestJoinTokenIsSpentOnce(t *testing.T) {
	m := servertest.NewMember(t)
	s := New(Config{Self: m.Self, State: m.State, ReadBarrier: m.Cluster.ReadBarrier, RPC: m.RPC})
	secret, hash := node.NewSecret()
	m.State.Must(m.State.CreateJoinToken(t.Context(),
		identity.JoinToken{ID: "t", Hash: hash, Purpose: identity.JoinAgent, ExpiresAt: m.Now.Add(time.Hour)}))
	begin := &nodev1.AttestRequest_Begin{Evidence: &nodev1.AttestRequest_Begin_JoinToken{JoinToken: secret}}
	for _, step := range []struct {
		auditErr error
		ok       bool
		agents   int
	}{{servertest.ErrAuditDown, false, 0}, {nil, true, 1}, {nil, false, 1}} {
		m.Audit.Down = step.auditErr
		if _, err := s.attestJoin(t.Context(), node.Request{Begin: begin}); (err == nil) != step.ok ||
			m.State.AgentCount() != step.agents {
			t.Errorf("%+v: %v, %d agents", step, err, m.State.AgentCount())
		}
	}
}
