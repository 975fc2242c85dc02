package raft

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
)

// contacts keeps a forwarding connection to each member for status and term requests. The leader sends those
// continually, other members occasionally.
type contacts struct {
	n *Node

	mu     sync.Mutex
	links  map[string]*link
	closed bool
}

func (c *contacts) init(n *Node) { c.n, c.links = n, map[string]*link{} }

func (c *contacts) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	for _, l := range c.links {
		l.fail(ErrClosed)
	}
	clear(c.links)
}

// linkTo returns a live connection to a member, and dials if there is none.
func (c *contacts) linkTo(ctx context.Context, id, configured string) (*link, error) {
	c.mu.Lock()
	l := c.links[id]
	if l != nil {
		l.used = time.Now()
	}
	c.mu.Unlock()
	if l != nil && !l.dead() {
		return l, nil
	}
	to := peerAddress{id, c.n.addresses.lookup(id, configured)}
	l, err := c.n.connect(ctx, to)
	if err != nil {
		return nil, err
	}
	c.n.addresses.found(id, to.Address)
	return l, c.keep(id, l)
}

// keep stores a new connection and retires the previous one.
func (c *contacts) keep(id string, l *link) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		l.fail(ErrClosed)
		return ErrClosed
	}
	if former := c.links[id]; former != nil {
		former.retire()
	}
	l.used = time.Now()
	c.links[id] = l
	return nil
}

// drop retires a connection that did not answer in time, so that the next request dials again.
func (c *contacts) drop(id string, l *link) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.links[id] == l {
		delete(c.links, id)
	}
	l.retire()
}

// retainLinks retires the connections to all members but these.
func (c *contacts) retainLinks(ids map[string]bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for id, l := range c.links {
		if !ids[id] {
			delete(c.links, id)
			l.retire()
		}
	}
}

// idleAfter is how long an unused connection stays open. Only the leader uses its connections continually.
const idleAfter = 30 * time.Second

// expire ends the connections that nobody has used for a while.
func (c *contacts) expire(now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for id, l := range c.links {
		if now.Sub(l.used) > idleAfter {
			delete(c.links, id)
			l.retire()
		}
	}
}

// askMember sends a request over the member's persistent connection. A restart of the member may have closed that
// connection unnoticed, so it retries once on a new one.
func (n *Node) askMember(ctx context.Context, m Member, req request) (answer, error) {
	for again := false; ; again = true {
		l, err := n.peers.linkTo(ctx, m.ID, m.Address)
		if err != nil {
			return answer{}, err
		}
		a, err := l.ask(ctx, req)
		if err == nil || errors.Is(err, ErrRefused) {
			return a, err
		}
		// A caller that has its quorum cancels the remaining questions. That is no fault of the connection.
		if !errors.Is(ctx.Err(), context.Canceled) {
			n.peers.drop(m.ID, l)
		}
		if again || ctx.Err() != nil {
			// The dial succeeded, so the failure does not count against the address.
			return answer{}, fmt.Errorf("asking member %s at %s: %w", m.ID, l.to.Address, err)
		}
	}
}
