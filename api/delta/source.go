package delta

import (
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// awaitTime is how long a decision waits for an agent's first revocations, which follow its first contact at once.
const awaitTime = 2 * time.Second

var errUnknown = fmt.Errorf("%w: the agent has not received the revocation list yet. Check that the agent can reach "+
	"a member",
	identity.ErrUnavailable)

// Held is what an agent knows. It is immutable.
type Held struct {
	Set     *revocation.Set
	Time    time.Time // see Delta.Time
	History uint64    // changes when the cluster was made anew
}

// Source is an agent, as those see it that enforce its revocations. Its methods must not wait for a member.
type Source interface {
	// Revocations returns nil while they are unknown, and a channel that is closed when they have changed.
	Revocations() (*Held, <-chan struct{})
	// CountProxy tells members of a workload's proxy, and of whether it enforces revocations, until gone is called.
	CountProxy(id string, enforces bool) (gone func())
}

// Await returns the revocations. It waits only while they are unknown. The error wraps identity.ErrUnavailable.
func Await(ctx context.Context, s Source) (*revocation.Set, error) {
	var timeout <-chan time.Time
	for {
		held, changed := s.Revocations()
		if held != nil {
			return held.Set, nil
		}
		if timeout == nil {
			timeout = time.After(awaitTime)
		}
		select {
		case <-changed:
		case <-timeout:
			return nil, errUnknown
		case <-ctx.Done():
			return nil, errUnknown
		}
	}
}
