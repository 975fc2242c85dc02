package link

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/internal/network/failover"
)

// startingFor is how long members usually need from opening their ports until they have elected a leader.
const startingFor = 3 * time.Second

// progress is what Connect knows about an attempt at one member.
type progress struct {
	reached  atomic.Bool // its host has accepted the connection
	starting atomic.Bool // see askIfStarting
}

// worthWaiting reports whether Connect should still wait for this attempt alone.
func (p *progress) worthWaiting(waited, slack time.Duration) bool {
	if p.starting.Load() && waited < startingFor {
		return true
	}
	return p.reached.Load() && waited < BusyAfter+slack
}

// askIfStarting asks a member why it keeps the agent waiting, shortly before Connect would try the others as well.
//
// A member that is not ready rejects a stream at once, unless it has just started and waits for a leader. After an
// outage the others wait for the same election, so handshakes with them would only take CPU from their start. Only the
// member's own answer earns the longer wait, so one that hangs delays nobody. A failover never waits longer.
func (l *Link) askIfStarting(ctx context.Context, conn *grpc.ClientConn, p *progress) (stop func()) {
	patience := BusyAfter + l.Slack()
	if patience >= startingFor || l.Outage() == nil {
		return func() {}
	}

	timer := time.AfterFunc(patience-Stagger, func() {
		_, unready := failover.Check(ctx, conn, "")
		p.starting.Store(unready)
	})
	return func() { timer.Stop() }
}

// ReachedNoHost reports whether the last Connect failed without a connection to any address.
func (l *Link) ReachedNoHost() bool { return l.reachedNoHost.Load() }
