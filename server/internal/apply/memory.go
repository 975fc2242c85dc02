package apply

import (
	"bytes"
	"context"
	"errors"
	"fmt"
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
	// maxBacklog bounds what the reads hold beside the largest of them, and likewise the large applies. Only one of
	// each is planned at a time, so a longer queue would gain nothing on a member with more memory.
	maxBacklog = 256 << 20
	// The reserve is a sixteenth of the budget. An apply is small while it needs at most a quarter of the reserve.
	reserveDivisor, smallDivisor = 16, 64
)

var (
	errBusy = fmt.Errorf("%w: this member is busy with other large calls of export, diff or apply. Try again",
		identity.ErrUnavailable)
	errEvicted = fmt.Errorf("%w: this member stopped the call, because a large apply needed its memory. Try again",
		identity.ErrUnavailable)
)

// decodedCost estimates the memory for the records of a message. It counts punctuation as well as bytes, because a
// list of empty items takes many times its size once it is decoded.
func decodedCost(m *adminv1.ApplyRequest) int64 {
	cost := proto.Size(m)
	for _, r := range m.Records {
		cost += objectCost * max(1, bytes.Count(r.Json, []byte("{")))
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
// Any reader may send large files, and may then stall. That must neither exhaust the member's memory nor keep a deny
// from being applied. So a reserve is kept for small applies, and an apply that lacks memory evicts reads. No call ever
// waits for memory, so calls that each hold a part of what they need cannot deadlock.
type budget struct {
	total int64

	mu     sync.Mutex
	leases map[*lease]struct{}
}

// newBudget takes five eighths of the runtime's memory limit. The rest is for the state and the member's other work.
func newBudget(memoryLimit int64) *budget {
	return &budget{total: memoryLimit / 8 * 5, leases: map[*lease]struct{}{}}
}

// lease is the part of a budget that one call holds.
type lease struct {
	budget *budget
	evict  func() // stops a read; nil for an apply
	held   int64  // guarded by budget.mu
}

// with runs a call with a lease, which ends when the call returns.
func (b *budget) with(evict func(), call func(*lease) error) error {
	l := &lease{budget: b, evict: evict}
	b.mu.Lock()
	b.leases[l] = struct{}{}
	b.mu.Unlock()
	defer func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		delete(b.leases, l)
	}()

	if err := l.grow(callCost); err != nil {
		return err
	}
	return call(l)
}

// write runs a call that is never evicted.
func (b *budget) write(call func(*lease) error) error { return b.with(nil, call) }

// read runs a call that an apply may evict. It then returns without waiting for the call, which may be blocked on a
// stalled client. Only the return of the handler ends the stream, and thereby that call.
func (b *budget) read(ctx context.Context, call func(context.Context, *lease) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	evicted, done := make(chan struct{}), make(chan error, 1)
	evict := func() {
		cancel(errEvicted)
		close(evicted)
	}
	go func() { done <- b.with(evict, func(l *lease) error { return call(ctx, l) }) }()

	select {
	case <-evicted:
		return errEvicted
	case err := <-done:
		if err != nil && errors.Is(context.Cause(ctx), errEvicted) {
			return errEvicted
		}
		return err
	}
}

func (l *lease) isRead() bool { return l.evict != nil }

// grow reserves n more bytes, or fails at once.
func (l *lease) grow(n int64) error {
	b := l.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	if _, ok := b.leases[l]; !ok {
		return errEvicted
	}

	want, limit := l.held+n, b.total-b.total/reserveDivisor
	small := !l.isRead() && want <= max(2*callCost, min(b.total, 2*maxBacklog)/smallDivisor)
	if small {
		limit = b.total
	}
	if want > limit {
		return fmt.Errorf("%w: this call needs more than the %d MiB that the member has for export, diff and apply. "+
			"Split the records into parts, each with its own --owner, or raise the member's memory limit",
			identity.ErrInvalid, limit>>20)
	}

	reads, writes := b.usage(l, true), b.usage(l, false)
	alike, fixed := writes, writes.sum
	if l.isRead() {
		alike, fixed = reads, writes.sum+reads.sum
	}
	backlog := alike.sum + want - max(alike.most, want)
	if fixed+want > limit || !small && backlog > maxBacklog && alike.most > want {
		return errBusy
	}
	for writes.sum+reads.sum+want > limit {
		delete(b.leases, reads.largest)
		reads.largest.evict()
		reads = b.usage(l, true)
	}
	l.held = want
	return nil
}

// usage is what some leases hold.
type usage struct {
	sum, most int64
	largest   *lease
}

// usage adds up the reads or the applies, except for one lease. The caller holds mu.
func (b *budget) usage(except *lease, reads bool) (u usage) {
	for l := range b.leases {
		if l == except || l.isRead() != reads {
			continue
		}
		u.sum += l.held
		if l.held > u.most {
			u.most, u.largest = l.held, l
		}
	}
	return u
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
