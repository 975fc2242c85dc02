package apply

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// These are estimates of live heap in bytes. A call reserves them before it does the work.
const (
	callCost   = 2 << 20 // the buffers of a stream
	objectCost = 400     // a decoded record, or an object within one, without its text
	itemCost   = 32      // a field or an item of a list, without its text
	exportCost = 700     // the copy of a stored record in an export
	changeCost = 1400    // a planned change, without its step and its description
	// textCopies is how often the step and the description of a change are in memory at once.
	textCopies = 2
)

const (
	// maxBacklog bounds what the reads hold beside the largest of them. Only one diff and one export are planned at a
	// time, so a longer queue would gain nothing on a member with more memory.
	maxBacklog = 256 << 20
	// No single call may take the last sixteenth of the budget, so that a small apply fits beside the largest one.
	reserveDivisor = 16
)

var (
	errBusy = fmt.Errorf("%w: this member is busy with other large calls of export, diff or apply. Try again",
		identity.ErrUnavailable)
	errEvicted = fmt.Errorf("%w: this member stopped the call, because an apply needed its memory. Try again",
		identity.ErrUnavailable)
)

// decodedCost estimates the memory for the records of a message. It counts punctuation as well as bytes, because a
// list of empty items takes many times its size once it is decoded.
func decodedCost(m *adminv1.ApplyRequest) int64 {
	cost := proto.Size(m)
	for _, r := range m.Records {
		objects := bytes.Count(r.Json, []byte("{")) + bytes.Count(r.Json, []byte("null")) // a null item is a whole one
		cost += objectCost * max(1, objects)
		cost += itemCost * (bytes.Count(r.Json, []byte(",")) + len(r.AcceptWarnings))
	}
	return int64(cost)
}

// answerCost estimates the memory for an answer, which may be nil.
func answerCost(a *adminv1.ApplyResponse) int64 {
	return int64(textCopies*proto.Size(a) + objectCost*(len(a.GetChanges())+len(a.GetUnlisted())))
}

// budget bounds the memory of all calls of the Service together.
//
// Any reader or operator may send large files or open many streams, and may then stall. That must neither exhaust the
// member's memory nor keep a deny from being applied. So an apply that lacks memory evicts other calls, unless they are
// pinned. No call ever waits for memory, so calls that each hold a part of what they need cannot deadlock.
type budget struct {
	total int64

	mu     sync.Mutex
	leases []*lease // the oldest first
}

// newBudget takes five eighths of the runtime's memory limit. The rest is for the state and the member's other work.
func newBudget(memoryLimit int64) *budget { return &budget{total: memoryLimit / 8 * 5} }

// lease is the part of a budget that one call holds.
type lease struct {
	budget  *budget
	read    bool
	evicted chan struct{} // is closed when the lease is taken away

	// These are guarded by budget.mu.
	held   int64
	pinned bool
}

// run runs a call with a lease. If the call is evicted, run returns without waiting for it, because it may be blocked
// on a stalled client. Only the return of the handler ends the stream, and thereby that call.
func (b *budget) run(ctx context.Context, read bool, call func(context.Context, *lease) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	l := &lease{budget: b, read: read, evicted: make(chan struct{})}
	b.mu.Lock()
	b.leases = append(b.leases, l)
	b.mu.Unlock()
	defer func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.remove(l)
	}()

	if err := l.grow(callCost); err != nil {
		return err
	}
	done := make(chan error, 1)
	go func() { done <- call(ctx, l) }()
	select {
	case <-l.evicted:
		return errEvicted
	case err := <-done:
		return err
	}
}

// remove ends a lease. The caller holds mu.
func (b *budget) remove(l *lease) {
	b.leases = slices.DeleteFunc(b.leases, func(other *lease) bool { return other == l })
}

// pin protects an apply from eviction, or ends that protection. It fails if the call has been evicted already.
func (l *lease) pin(pinned bool) error {
	l.budget.mu.Lock()
	defer l.budget.mu.Unlock()
	if !slices.Contains(l.budget.leases, l) {
		return errEvicted
	}
	l.pinned = pinned && !l.read
	return nil
}

// grow reserves n more bytes, or fails at once.
func (l *lease) grow(n int64) error {
	b := l.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	if !slices.Contains(b.leases, l) {
		return errEvicted
	}
	want, limit := l.held+n, b.total-b.total/reserveDivisor
	if want > limit {
		return fmt.Errorf("%w: this call needs more than the %d MiB that the member has for export, diff and apply. "+
			"Split the records into parts, each with its own --owner, or raise the member's memory limit",
			identity.ErrInvalid, limit>>20)
	}

	var all, reads, largestRead int64
	for _, other := range b.leases {
		if other == l {
			continue
		}
		all += other.held
		if other.read {
			reads, largestRead = reads+other.held, max(largestRead, other.held)
		}
	}
	if l.read && largestRead > want && reads+want-largestRead > maxBacklog {
		return errBusy
	}
	if lacking := all + want - b.total; lacking > 0 && (l.read || !l.evictOthers(want, lacking)) {
		return errBusy
	}
	l.held = want
	return nil
}

// evictOthers frees the memory that an apply lacks, or does nothing and returns false. The caller holds budget.mu.
//
// Reads go first, and then applies. Within each group the largest goes first, and the oldest among those of about one
// size. An apply that is still waiting for its turn evicts no smaller apply, because that may be an urgent deny.
func (l *lease) evictOthers(want, lacking int64) bool {
	candidates := slices.DeleteFunc(slices.Clone(l.budget.leases), func(other *lease) bool {
		isSmallerApply := !other.read && other.held/callCost < want/callCost
		return other == l || other.pinned || (isSmallerApply && !l.pinned)
	})
	slices.SortStableFunc(candidates, func(a, b *lease) int {
		switch {
		case a.read == b.read:
			return cmp.Compare(b.held/callCost, a.held/callCost)
		case a.read:
			return -1
		}
		return 1
	})
	for i, last := range candidates {
		if lacking -= last.held; lacking > 0 {
			continue
		}
		for _, victim := range candidates[:i+1] {
			l.budget.remove(victim)
			close(victim.evicted)
		}
		return true
	}
	return false
}

func (l *lease) size() int64 {
	l.budget.mu.Lock()
	defer l.budget.mu.Unlock()
	return l.held
}

// shrinkTo gives back all but n bytes.
func (l *lease) shrinkTo(n int64) {
	l.budget.mu.Lock()
	defer l.budget.mu.Unlock()
	l.held = min(l.held, n)
}
