package relay

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/api/delta"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/internal/task/retry"
)

// Link is the relay's use of one stream to a member. None of its exported methods waits for I/O.
type Link struct {
	relay  *Relay
	holder string
	wake   retry.Signal
	closed chan struct{}
	turn   chan struct{} // held from a report to its answer; ledgers get it in order, so none crowds out another

	revocations delta.Receiver // belongs to the stream's reader
	enforces    *uint64        // the revision of the last delta; nil: none has come. Guarded by revocations.mu

	mu      sync.Mutex
	outbox  map[slot]*nodev1.SyncRequest
	awaited string // the ID of the report under way
	answer  chan *nodev1.Recorded
}

// slot is a place in the outbox. A message replaces an unsent one, so a stuck stream takes bounded memory.
type slot struct{ kind, destination string }

// Connect switches to a new stream, on which the member knows this agent as holder. wake tells the stream's sender to
// call Take.
func (r *Relay) Connect(holder string, wake retry.Signal) *Link {
	k := &Link{relay: r, holder: holder, wake: wake, closed: make(chan struct{}), turn: make(chan struct{}, 1)}
	r.holder.Store(holder)
	r.link.Store(k)
	r.wakeAll()
	return k
}

// Close says that the stream has ended. Call it once, after the last Handle.
func (k *Link) Close() {
	k.relay.link.CompareAndSwap(k, nil)
	close(k.closed)
	k.relay.wakeAll()
}

// Take returns the messages to send, in any order.
func (k *Link) Take() (out []*nodev1.SyncRequest) {
	k.mu.Lock()
	defer k.mu.Unlock()
	out = slices.Collect(maps.Values(k.outbox))
	k.outbox = nil
	return out
}

func (k *Link) post(s slot, m *nodev1.SyncRequest) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.outbox == nil {
		k.outbox = map[slot]*nodev1.SyncRequest{}
	}
	k.outbox[s] = m
	k.wake.Notify()
}

// Handle applies a member's message, and reports whether it was for the relay.
func (k *Link) Handle(m *nodev1.SyncResponse) bool {
	switch {
	case m.GetRules() != nil:
		k.relay.mu.Lock()
		s := k.relay.subs[m.GetRules().SpiffeId]
		k.relay.mu.Unlock()
		if s != nil {
			s.receive(k, m.GetRules())
		}
	case m.GetRecorded() != nil:
		k.mu.Lock()
		defer k.mu.Unlock()
		if k.answer != nil && k.awaited == m.GetRecorded().Id {
			k.answer <- m.GetRecorded()
			k.answer = nil
		}
	default:
		return false
	}
	return true
}

// deliver sends a report when it is its turn, and returns the answer, or nil if none came.
func (k *Link) deliver(ctx context.Context, m *nodev1.Report) *nodev1.Recorded {
	k.turn <- struct{}{} // the reports before it give up when the stream or ctx ends
	defer func() { <-k.turn }()
	answer := make(chan *nodev1.Recorded, 1)
	k.mu.Lock()
	k.awaited, k.answer = m.Id, answer
	k.mu.Unlock()
	k.post(slot{kind: "report"}, &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Report{Report: m}})
	select {
	case a := <-answer:
		return a
	case <-k.closed:
	case <-ctx.Done():
	case <-time.After(answerTime):
	}
	if len(answer) > 0 { // it came just before the end
		return <-answer
	}
	return nil
}
