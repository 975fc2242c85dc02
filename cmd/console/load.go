package console

import (
	"context"
	"fmt"
	"html/template"
	"maps"
	"net/url"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/internal/task/retry"
)

const (
	// The pause between two loads of a part doubles from minPause to maxPause while changes keep coming. Each load
	// costs the member a call and an audit record.
	minPause = 500 * time.Millisecond
	maxPause = 4 * time.Second
	// A costly part has this many times the pauses and the time limit.
	costlyPause   = 8
	costlyTimeout = 4

	retryAfter = 15 * time.Second // a failure that may pass
	timeStep   = time.Minute      // see onTime

	maxLoading = 16  // at a time
	maxLoads   = 128 // kept for tabs to share, or waiting for their turn
)

// A source is a part of a page with its query.
type source struct {
	page  string
	part  part
	query url.Values
}

func (s source) key() string { return s.page + "/" + s.part.name + "?" + s.query.Encode() }

// A load is one reading of a source. It belongs to no request: a page starts it, and its stream may deliver it.
type load struct {
	source
	seen  uint64        // the number of the last change before it began
	pause time.Duration // from its end to the next load
	// refusedFor is how long the loads before this one have been refused without a break.
	refusedFor time.Duration
	done       chan struct{} // closed when the fields below are set

	ended time.Time
	data  any
	code  codes.Code
	html  template.HTML
	// refused says that the member refused a call, even if the part could do without it.
	refused bool
}

// loadConn makes the calls of one load, one at a time.
type loadConn struct {
	grpc.ClientConnInterface
	ld *load
}

func (c loadConn) Invoke(ctx context.Context, method string, req, res any, opts ...grpc.CallOption) error {
	err := c.ClientConnInterface.Invoke(ctx, method, req, res, opts...)
	c.ld.refused = c.ld.refused || isRefusal(codeOf(err))
	return err
}

func (ld *load) finished() bool { return retry.Closed(ld.done) }

// isRefusal reports whether the member has answered a call with a no, which it would repeat if it were asked again.
func isRefusal(code codes.Code) bool {
	return code == codes.PermissionDenied || code == codes.NotFound || code == codes.InvalidArgument ||
		code == codes.Unimplemented
}

// life returns how long after its end a load is repeated without any change; zero means never.
//
// The audit log records each refused call as a refused admin command, so an open tab must not repeat one every minute.
// But no change announces every new answer, for example that a pod has started. A refused load therefore backs off: it
// waits for as long as the refusal has already lasted.
func (ld *load) life() time.Duration {
	switch {
	case ld.code == codes.OK && !slices.Contains(ld.part.on, onTime):
		return 0
	case ld.code != codes.OK && !isRefusal(ld.code):
		return retryAfter
	case ld.refused:
		return max(timeStep, ld.refusedFor)
	}
	return timeStep
}

// loader runs loads, and lets all tabs share the newest one of each source.
type loader struct {
	c     *Console
	queue chan *load

	mu     sync.Mutex
	newest map[string]*load
}

func newLoader(c *Console) *loader {
	return &loader{c: c, queue: make(chan *load, maxLoads), newest: map[string]*load{}}
}

func (l *loader) run(ctx context.Context) {
	var wg sync.WaitGroup
	for range maxLoading {
		wg.Go(func() {
			for {
				select {
				case ld := <-l.queue:
					l.read(ctx, ld)
				case <-ctx.Done():
					return
				}
			}
		})
	}
	wg.Wait()
}

// fresh returns a load that has not finished before now.
func (l *loader) fresh(s source) *load {
	return l.share(&load{source: s, pause: minPause}, func(ld *load) bool { return !ld.finished() })
}

// latest returns the load that a page was made from, or a newer one.
func (l *loader) latest(s source) *load {
	return l.share(&load{source: s, pause: minPause}, func(*load) bool { return true })
}

// after returns a load that is newer than old.
func (l *loader) after(old *load) *load {
	next := &load{source: old.source, pause: minPause}
	if time.Since(old.ended) < 2*old.rest() {
		next.pause = min(2*old.pause, maxPause)
	}
	if old.refused {
		next.refusedFor = old.refusedFor + time.Since(old.ended)
	}
	return l.share(next, func(ld *load) bool { return ld != old })
}

// rest is how long a source is left alone after this load.
func (ld *load) rest() time.Duration {
	if ld.part.costly {
		return costlyPause * ld.pause
	}
	return ld.pause
}

// share returns the newest load of the same source if that is usable, and otherwise starts ld.
func (l *loader) share(ld *load, usable func(*load) bool) *load {
	l.mu.Lock()
	defer l.mu.Unlock()
	key := ld.key()
	if newest := l.newest[key]; newest != nil && usable(newest) {
		return newest
	}
	if len(l.newest) >= maxLoads {
		maps.DeleteFunc(l.newest, func(_ string, ld *load) bool { return ld.finished() })
	}
	ld.seen, ld.done = l.c.changes.last(), make(chan struct{})
	select {
	case l.queue <- ld:
		l.newest[key] = ld
	default:
		l.finish(ld, status.Error(codes.Aborted, "the console has too many requests waiting for the member. Reload "+
			"the page in a moment"))
	}
	return ld
}

func (l *loader) read(ctx context.Context, ld *load) {
	timeout := l.c.cfg.Timeout
	if ld.part.costly {
		timeout *= costlyTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var err error
	defer func() {
		if p := recover(); p != nil { // an unforeseen answer costs one part, as it would in an HTTP handler
			err = fmt.Errorf("a bug in the console: %v", p)
		}
		l.finish(ld, err)
	}()
	ld.data, err = ld.part.load(ctx, request{conn: loadConn{l.c.cfg.Conn, ld}, check: l.c.cfg.Check, query: ld.query})
	if codeOf(err) == codes.DeadlineExceeded {
		l.c.changes.doubt()
	}
}

func (l *loader) finish(ld *load, err error) {
	var body template.HTML
	if err == nil {
		body, err = l.c.render(ld.part.name, ld.data)
	}
	ld.ended, ld.code = time.Now(), codeOf(err)
	ld.refused = ld.refused || isRefusal(ld.code) // the health check does not use loadConn
	ld.html = l.c.frame(ld.part, section{Failure: explain(err), Body: body})
	close(ld.done)
}
