package raft

import (
	"context"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
)

// leadership tracks whether this member leads with all earlier writes applied. It notifies waiters of that and of any
// new leader.
type leadership struct {
	mu      sync.Mutex
	current context.Context // ends with the present leadership; nil while not leading
	end     context.CancelFunc
	term    uint64          // of current
	newest  uint64          // the highest term that another member has shown
	changed retry.Broadcast // when current or newest changes
	elected retry.Broadcast // when the cluster has a new leader
}

// begin announces a leadership, and returns a context that ends with it.
func (l *leadership) begin(parent context.Context, term uint64) context.Context {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.clearLocked()
	ctx, end := context.WithCancel(parent)
	if l.current, l.end, l.term = ctx, end, term; l.newest > term {
		l.clearLocked()
	}
	return ctx
}

// sawTerm ends a leadership of an earlier term. The library would not while its main goroutine waits for the disk.
func (l *leadership) sawTerm(term uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if term <= l.newest {
		return
	}
	if l.newest = term; term > l.term {
		l.clearLocked()
	}
}

// terms returns the term of the announced leadership, which is 0 if there is none, and the newest of another member.
func (l *leadership) terms() (own, newest uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.term, l.newest
}

func (l *leadership) get() (leading context.Context, changed <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.current, l.changed.Changed()
}

// clear is for a member that does not lead.
func (l *leadership) clear() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.clearLocked()
}

func (l *leadership) clearLocked() {
	if l.end != nil {
		l.end()
	}
	l.current, l.end, l.term = nil, nil, 0
	l.changed.Notify()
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
		}
	}
}

// becomeLeader waits until a new leader has applied its whole log, and then announces the leadership. A member that is
// elected right after a restart still has to replay.
func (n *Node) becomeLeader() {
	term, began := n.raft.CurrentTerm(), time.Now()
	if err := n.await(n.raft.Barrier(0)); err != nil {
		return // leadership is lost again; raft says so on the channel
	}
	if !n.leadsIn(term) {
		return
	}
	n.fresh.confirm(began)
	leading := n.lead.begin(n.ctx, term)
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
	term, _ := n.lead.terms()
	return n.leadsIn(term)
}

// leadsIn reports whether this member was elected in the term, still has that role, and knows of no later term.
func (n *Node) leadsIn(term uint64) bool {
	_, newest := n.lead.terms()
	return newest <= term && n.transport.mayLead(term)
}

// Leader is the leader as far as this member knows, or two empty strings.
func (n *Node) Leader() (id, address string) {
	a, i := n.raft.LeaderWithID()
	if i == n.self && !n.leadsIn(n.raft.CurrentTerm()) {
		return "", ""
	}
	return string(i), string(a)
}
