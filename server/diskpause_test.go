package server

import (
	"fmt"
	"testing"

	"countersign.io/countersign/identity"
)

func TestAgentsSitOutAPauseOfTheDisk(t *testing.T) {
	hung := fmt.Errorf("%w: a write hangs", identity.RefusedUnrecorded)
	if agentsMustMove(hung, diskPause-1) || !agentsMustMove(hung, diskPause) {
		t.Error("agents are to stay for a pause, and no longer")
	}
	for _, why := range []error{identity.RefusedStale, identity.RefusedCannotSign, identity.ErrUnavailable} {
		if !agentsMustMove(why, 0) {
			t.Errorf("agents stay in spite of: %v", why)
		}
	}
}
