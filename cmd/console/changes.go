package console

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/task/retry"
)

const (
	// maxTabs is how many tabs are live at a time. Browsers allow six connections to a host, and pages need some.
	maxTabs = 4
	// linger keeps the member's stream open while the operator goes from one page to the next.
	linger = 3 * time.Second
	// maxKinds limits what a member can make the console remember.
	maxKinds = 64
	// The stream of a frozen member looks like that of a quiet one. So the member is probed every probeEvery, and
	// counts as frozen if it does not answer within probeTime.
	probeEvery = 2 * time.Second
	probeTime  = 5 * time.Second
)

var (
	errDisplaced = errors.New("live updates are paused, because too many console tabs are open")
	errFrozen    = fmt.Errorf("probing the member: %w", context.DeadlineExceeded)
)

// liveness is what a tab is told about the member's stream. The zero value means that it is being opened.
type liveness struct {
	Live  bool      `json:"live"`
	Since time.Time `json:"since,omitzero"` // when it broke
	Why   string    `json:"why,omitempty"`
	Lost  bool      `json:"lost,omitzero"` // the member is down or frozen, and has not only refused the stream
}

type tab struct{ end context.CancelCauseFunc }

// changes follows the member's stream of changes while a tab is open. It numbers the messages, so that a load can tell
// whether it is out of date.
type changes struct {
	conn    grpc.ClientConnInterface
	timeout time.Duration

	mu      sync.Mutex
	wake    chan struct{} // closed and replaced when a field below changes
	number  uint64
	kinds   map[kind]uint64 // the number of each kind's last change
	opened  uint64          // the number of the stream's first message: anything may have changed before it
	state   liveness
	tabs    []*tab // oldest first
	restart context.CancelFunc
}

func newChanges(conn grpc.ClientConnInterface, timeout time.Duration) *changes {
	return &changes{conn: conn, timeout: timeout, wake: make(chan struct{}), kinds: map[kind]uint64{},
		restart: func() {}}
}

func (c *changes) update(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
	close(c.wake)
	c.wake = make(chan struct{})
}

// until waits for a condition, which runs under mu. It returns false if ctx ends first.
func (c *changes) until(ctx context.Context, condition func() bool) bool {
	for ctx.Err() == nil {
		c.mu.Lock()
		met, wake := condition(), c.wake
		c.mu.Unlock()
		if met {
			return true
		}
		select {
		case <-wake:
		case <-ctx.Done():
		}
	}
	return false
}

func (c *changes) last() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.number
}

// outdates waits for a change that a finished load has not seen.
func (c *changes) outdates(ctx context.Context, ld *load) {
	on := ld.part.on
	if ld.code == codes.PermissionDenied { // the records that the part would show make no difference
		on = []kind{onRoles}
	}
	hasChanged := func(k kind) bool {
		mayBeOwn := ld.refused && (k == onRefusals || k == onAudit) // following it would repeat the refusal forever
		return c.kinds[k] > ld.seen && !mayBeOwn
	}
	c.until(ctx, func() bool {
		hasReopened := c.opened > ld.seen && (len(on) > 0 || ld.code != codes.OK)
		return hasReopened || slices.ContainsFunc(on, hasChanged)
	})
}

// isLost reports whether the member is down or frozen. A call may notice that a moment before the stream does.
func (c *changes) isLost(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	return c.until(ctx, func() bool { return c.state.Lost })
}

// join counts a tab until leave is called. It ends the oldest tab if there are too many.
func (c *changes) join(end context.CancelCauseFunc) (leave func()) {
	t := &tab{end}
	c.update(func() {
		if c.tabs = append(c.tabs, t); len(c.tabs) > maxTabs {
			c.tabs[0].end(errDisplaced)
			c.tabs = c.tabs[1:]
		}
	})
	return func() {
		c.update(func() { c.tabs = slices.DeleteFunc(c.tabs, func(other *tab) bool { return other == t }) })
	}
}

// doubt opens the stream again after a call has timed out. The connection has then moved on to another member, if there
// is one, so the probes no longer reach the member that has the stream.
func (c *changes) doubt() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.state.Live {
		c.restart()
	}
}

func (c *changes) run(ctx context.Context) {
	some, none := func() bool { return len(c.tabs) > 0 }, func() bool { return len(c.tabs) == 0 }
	for c.until(ctx, some) {
		following, stop := context.WithCancel(ctx)
		var wg sync.WaitGroup
		wg.Go(func() { c.follow(following) })
		for back := true; back && c.until(ctx, none); {
			grace, cancel := context.WithTimeout(ctx, linger)
			back = c.until(grace, some)
			cancel()
		}
		stop()
		wg.Wait()
		c.update(func() { c.state = liveness{} })
	}
}

// follow keeps the stream open until ctx ends.
func (c *changes) follow(ctx context.Context) {
	for pause := minPause; ; {
		began := time.Now()
		heard, err := c.watch(ctx)
		if ctx.Err() != nil {
			return
		}
		if heard && time.Since(began) > maxPause && !errors.Is(err, errFrozen) {
			pause = minPause
			continue // a stream ends with its SVID, and the next usually opens at once
		}
		c.update(func() {
			if c.state.Live {
				c.number++
				c.kinds[onMembers] = c.number
			}
			if c.state.Since.IsZero() {
				c.state.Since = time.Now()
			}
			c.state.Live, c.state.Why, c.state.Lost = false, explain(err).Title, isUnanswered(codeOf(err))
		})
		pause = min(2*pause, maxPause)
		if code := codeOf(err); code == codes.Unimplemented || code == codes.PermissionDenied {
			pause = timeStep
		}
		if !retry.Sleep(ctx, pause) {
			return
		}
	}
}

// watch reads one stream to its end, and reports whether it had a message.
func (c *changes) watch(ctx context.Context) (heard bool, err error) {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, end := context.WithCancelCause(ctx)
	cancel := func() { end(context.DeadlineExceeded) }
	defer cancel()
	silence := time.AfterFunc(c.timeout, cancel)
	defer silence.Stop()
	stream, err := adminv1.NewInsightClient(c.conn).WatchChanges(ctx, &adminv1.WatchChangesRequest{})
	for err == nil {
		var m *adminv1.Changes
		if m, err = stream.Recv(); err != nil {
			break
		}
		silence.Stop()
		c.update(func() {
			c.number++
			if !heard {
				c.opened, c.state, c.restart = c.number, liveness{Live: true}, cancel
			}
			for _, k := range m.Kinds {
				if _, known := c.kinds[kind(k)]; known || len(c.kinds) < maxKinds {
					c.kinds[kind(k)] = c.number
				}
			}
		})
		if !heard {
			wg.Go(func() { end(c.probe(ctx)) })
		}
		heard = true
	}
	if ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return heard, err
}

// probe returns errFrozen when the member stops answering, or else the error of ctx. It uses gRPC's health check, which
// every role may call and which leaves no audit record. Any answer will do, even an error.
func (c *changes) probe(ctx context.Context) error {
	for retry.Sleep(ctx, probeEvery) {
		call, cancel := context.WithTimeout(ctx, probeTime)
		_, err := healthv1.NewHealthClient(c.conn).Check(call, &healthv1.HealthCheckRequest{})
		cancel()
		if codeOf(err) == codes.DeadlineExceeded {
			return errFrozen
		}
	}
	return ctx.Err()
}
