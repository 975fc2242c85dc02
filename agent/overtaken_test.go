package agent

import (
	"errors"
	"testing"
	"testing/synctest"

	"countersign.io/countersign/identity"
)

// A caller waits for the confirmation of a change, and the response predates that change.
func TestCallerAsksAgainAfterAnOutdatedResponse(t *testing.T) {
	for name, c := range map[string]struct {
		lagAfterwards uint64
		want          error
	}{
		"the next response is current": {0, nil},
		"every response is outdated":   {1, identity.ErrUnavailable},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster := newCluster(t)
				m := cluster.memoryMember("a")
				cluster.grant("web", web())
				a := run(t, cluster.config())
				watchUpdates(t, a.Agent, caller("web")).next()
				synctest.Wait()

				first, second := make(chan struct{}), make(chan struct{})
				m.set(func() { m.hangIssue = first })
				cluster.grant("web", web())
				cluster.pushChanged(false)
				synctest.Wait()
				result := make(chan error, 1)
				go func() {
					_, err := a.Current(t.Context(), caller("web"))
					result <- err
				}()
				synctest.Wait()

				m.set(func() { m.hangIssue, m.lag = second, 1 })
				close(first)
				synctest.Wait()
				m.set(func() { m.lag = c.lagAfterwards })
				close(second)

				if err := <-result; !errors.Is(err, c.want) {
					t.Errorf("the caller got the error %v, want %v", err, c.want)
				}
			})
		})
	}
}
