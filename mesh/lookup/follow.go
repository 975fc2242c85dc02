package lookup

import (
	"context"
	"errors"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/mesh"
)

const (
	keysPerRequest = 256 // the agent's sockets take messages of 64 KiB
	// A key is forgotten if nobody has used it between two sweeps.
	sweepEvery = 30 * time.Minute
	// A new stream may lead to a member that lags behind the last one, and answers have no order. So an answer that
	// allows plaintext where the cached one does not is held back for this long after the stream's first answer.
	settleTime = 3 * time.Second
)

// Follow opens one stream, watches all keys on it, and returns why it ended. Calls must not overlap.
func (c *Cache[T]) Follow(ctx context.Context, client meshv1.DirectoryClient) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stream, err := client.Resolve(ctx)
	if err != nil {
		return err
	}
	defer c.reset()
	var running sync.WaitGroup
	defer running.Wait()
	responses := make(chan *meshv1.ResolveResponse)
	running.Go(func() {
		if err := c.send(ctx, stream); !errors.Is(err, io.EOF) { // after io.EOF, Recv has the reason
			cancel(err)
		}
	})
	running.Go(func() {
		defer close(responses)
		for {
			resp, err := stream.Recv()
			if err != nil {
				cancel(err)
				return
			}
			responses <- resp
		}
	})
	sweep := time.NewTicker(sweepEvery)
	defer sweep.Stop()
	var settled <-chan time.Time
	for first := true; ; {
		select {
		case resp, ok := <-responses:
			if !ok {
				return context.Cause(ctx)
			}
			if first && len(resp.GetAnswers()) > 0 {
				first, settled = false, time.After(settleTime)
			}
			if resp.Problem != nil {
				c.setProblem(resp.GetProblemReason(), resp.GetProblem())
			}
			for _, a := range resp.GetAnswers() {
				c.take(a, settled != nil)
			}
		case <-settled:
			settled = nil
			for _, a := range c.heldBack() {
				c.take(a, false)
			}
		case <-sweep.C:
			c.sweep()
		}
	}
}

// reset makes the next stream ask about everything.
func (c *Cache[T]) reset() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.toForget, c.asked = nil, 0
	for _, e := range c.entries {
		e.asked, e.current, e.held = false, false, nil
		c.toAsk[e] = struct{}{}
	}
}

func (c *Cache[T]) send(
	ctx context.Context, stream grpc.BidiStreamingClient[meshv1.ResolveRequest, meshv1.ResolveResponse],
) error {
	for {
		if req := c.nextRequest(); len(req.Watch)+len(req.Forget)+len(req.Calls) > 0 {
			if err := stream.Send(req); err != nil {
				return err
			}
			continue
		}
		select {
		case <-c.wake:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// nextRequest watches nothing before all is forgotten, so that the other end never counts more than c.asked.
func (c *Cache[T]) nextRequest() *meshv1.ResolveRequest {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := min(len(c.toForget), keysPerRequest)
	req := &meshv1.ResolveRequest{Forget: c.toForget[:n:n]}
	c.toForget = c.toForget[n:]
	for e := range c.toAsk {
		if n+len(req.Watch) == keysPerRequest || c.asked == c.maxKeys {
			break
		}
		delete(c.toAsk, e)
		e.asked = true
		c.asked++
		req.Watch = append(req.Watch, e.key.String())
	}
	// Calls get only the room that is left, so they follow the watches of their keys.
	n = min(len(c.toNote), keysPerRequest-n-len(req.Watch))
	req.Calls, c.toNote = c.toNote[:n:n], c.toNote[n:]
	return req
}

// take is the only writer of answers, so it can convert one without the lock.
func (c *Cache[T]) take(a *meshv1.Answer, settling bool) {
	key, err := mesh.ParseKey(a.GetKey())
	if err != nil || !c.isNews(key, a, settling) {
		return
	}
	var value T
	if c.convert != nil {
		value = c.convert(a)
	}
	for _, changed := range c.store(key, a, value) {
		changed()
	}
}

func (c *Cache[T]) isNews(key mesh.Key, a *meshv1.Answer, settling bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.entries[key]
	if e == nil {
		return false
	}
	if e.current = !a.GetStale(); a.GetStale() && e.answer != nil {
		return false
	}
	e.held = nil
	if settling && weakens(e.answer, a) {
		e.held = a
		return false
	}
	return !proto.Equal(a, e.answer)
}

// weakens reports whether the next answer allows plaintext that the cached one rules out.
func weakens(cached, next *meshv1.Answer) bool {
	opensEgress := next.GetNamespace().GetPermissiveEgress() && !cached.GetNamespace().GetPermissiveEgress()
	return wantsTLS(cached) && (!wantsTLS(next) || opensEgress)
}

// wantsTLS reports whether an answer rules out plaintext.
func wantsTLS(a *meshv1.Answer) bool {
	kind := a.GetDestination().GetKind()
	return kind == meshv1.Destination_KIND_MESH || kind == meshv1.Destination_KIND_REFUSED ||
		a.GetNamespace().GetStrict()
}

func (c *Cache[T]) store(key mesh.Key, a *meshv1.Answer, value T) (watchers []func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.entries[key]
	if e == nil {
		return nil
	}
	c.unlist(e)
	if !e.void() {
		c.real--
	}
	if e.answer, e.value, e.noted = a, value, nil; !e.void() {
		c.real++
	}
	c.enlist(e)
	for changed := range e.watchers {
		watchers = append(watchers, *changed)
	}
	return watchers
}

func (c *Cache[T]) heldBack() (answers []*meshv1.Answer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range c.entries {
		if e.held != nil {
			answers = append(answers, e.held)
		}
	}
	return answers
}

// sweep forgets idle keys, but only those whose answer could be had again.
func (c *Cache[T]) sweep() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range c.entries {
		if e.place != nil && !e.used && e.current && c.problem == nil {
			c.drop(e)
		}
		e.used = false
	}
}
