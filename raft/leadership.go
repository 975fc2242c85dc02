package raft

import (
	"context"
	"sync"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/retry"
)

// leadership tracks whether this member leads with all earlier writes applied. It notifies waiters of that and of any
// new leader.
type leadership struct {
	mu      sync.Mutex
	current context.Context // ends with the present leadership; nil while not leading
	end     context.CancelFunc
	changed retry.Broadcast // when current changes
	elected retry.Broadcast // when the cluster has a new leader
}

func (l *leadership) set(ctx context.Context, end context.CancelFunc) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.end != nil {
		l.end()
	}
	l.current, l.end = ctx, end
	l.changed.Notify()
}

func (l *leadership) get() (leading context.Context, changed <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.current, l.changed.Changed()
}

// clear is for a member that does not lead.
func (l *leadership) clear() {
	var none context.Context
	l.set(none, nil)
}

// watchLeadership follows raft's report on whether this member leads.
func (n *Node) watchLeadership(notify <-chan bool) {
	defer n.lead.clear()
	for {
		select {
		case <-n.ctx.Done():
			return
		case leads := <-notify:
			n.leeway.changed.Notify()
			if leads {
				n.becomeLeader()
				continue
			}
			n.lead.clear()
			n.fresh.leadsNoLonger()
		}
	}
}

// becomeLeader waits until a new leader has applied its whole log, and then announces the leadership. A member that is
// elected right after a restart still has to replay.
func (n *Node) becomeLeader() {
	term := n.raft.CurrentTerm()
	if err := n.await(n.raft.Barrier(0)); err != nil {
		return // leadership is lost again; raft says so on the channel
	}
	if n.raft.State() != hraft.Leader || n.raft.CurrentTerm() != term {
		return
	}
	leading, end := context.WithCancel(n.ctx)
	n.fresh.leads(term)
	n.lead.set(leading, end)
	n.spawn(func() { n.runAutopilot(leading) })
}

// watchLeader wakes those who wait for a leader.
func (n *Node) watchLeader() {
	seen := make(chan hraft.Observation, 8)
	observer := hraft.NewObserver(seen, false, func(o *hraft.Observation) bool {
		l, ok := o.Data.(hraft.LeaderObservation)
		return ok && l.LeaderID != ""
	})
	n.raft.RegisterObserver(observer)
	n.spawn(func() {
		defer n.raft.DeregisterObserver(observer)
		for {
			select {
			case <-n.ctx.Done():
				return
			case <-seen:
				n.lead.elected.Notify()
			}
		}
	})
}

// Leadership runs f whenever this member leads, each time with a context that ends when it no longer does,
// until ctx ends or the node closes. When f starts, every write acknowledged under earlier leaders is
// applied here. f MUST return soon after its context ends; it is never run twice at once by one call.
func (n *Node) Leadership(ctx context.Context, f func(context.Context)) {
	for {
		leading, changed := n.lead.get()
		if leading != nil && leading.Err() == nil {
			fctx, cancel := context.WithCancel(ctx)
			stop := context.AfterFunc(leading, cancel)
			f(fctx)
			stop()
			cancel()
		}
		// Wait until this leadership ends or the next begins. A call that returned early is not repeated.
		select {
		case <-ctx.Done():
			return
		case <-n.ctx.Done():
			return
		case <-changed:
		}
	}
}

// IsLeader tells whether this member leads and has applied every earlier write. It may have lost leadership
// without knowing it yet, for at most the lease.
func (n *Node) IsLeader() bool {
	leading, _ := n.lead.get()
	return leading != nil && leading.Err() == nil && n.raft.State() == hraft.Leader
}

// Leader is the leader as far as this member knows, or two empty strings.
func (n *Node) Leader() (id, address string) {
	a, i := n.raft.LeaderWithID()
	return string(i), string(a)
}
