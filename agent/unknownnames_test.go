package agent

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

func TestGoesOnWithoutNamesOnlyIfTheMembersKnow(t *testing.T) {
	nameless := func(token string) attestor.Func {
		return func(ctx context.Context) (*attestor.Workload, error) {
			wl, err := caller(token)(ctx)
			wl.Unanswered = fmt.Errorf("%w: the directory hangs", identity.ErrUnavailable)
			return wl, err
		}
	}
	synctest.Test(t, func(t *testing.T) {
		c, _, a := withSpare(t)
		idOf(t, a)
		currentErr(t, a.Agent, nameless("web"), identity.ErrUnavailable)

		var m *nodev1.SyncResponse
		c.locked(func() { m = c.state() })
		m.GetState().TakesUnknownNames = true
		c.push(m)
		synctest.Wait()
		current(t, a.Agent, nameless("web"))

		// The missing name may be why no entry matches, so that is no decision.
		currentErr(t, a.Agent, nameless("stranger"), identity.ErrUnavailable)
		currentErr(t, a.Agent, caller("stranger"), identity.ErrDenied)
	})
}
