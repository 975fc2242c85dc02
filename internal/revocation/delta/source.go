package delta

import (
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/revocation"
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

// SourceOf is for the implementations of released interfaces, which cannot gain methods. One that is no Source has no
// revocations.
func SourceOf(x any) Source {
	if s, ok := x.(Source); ok {
		return s
	}
	return &none{}
}

type none struct{ held Held }

func (n *none) Revocations() (*Held, <-chan struct{}) { return &n.held, nil }
func (*none) CountProxy(string, bool) func()          { return func() {} }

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
