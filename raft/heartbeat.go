package raft

import (
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
)

// heartbeats reports the delays of heartbeats to the leeway, at both ends. On the leader it also extends the lease by
// the leeway, because raft cannot change its lease while it runs.
type heartbeats struct {
	leeway  *leeway
	changed retry.Broadcast // a heartbeat has ended

	mu        sync.Mutex
	term      uint64 // of the following
	followers map[hraft.ServerID]followerBeat
	received  time.Time // when this member last got a heartbeat
}

// followerBeat is what the leader knows of its heartbeats to one follower.
type followerBeat struct {
	answered time.Time       // when the last heartbeat that it answered was sent
	pending  chan beatAnswer // of the heartbeat that is under way or not yet collected; nil if there is none
}

type beatAnswer struct {
	resp hraft.AppendEntriesResponse
	err  error
	sent time.Time
}

// isHeartbeat tells a heartbeat from an append, which names an entry or carries one.
func isHeartbeat(a *hraft.AppendEntriesRequest) bool {
	return a.PrevLogEntry == 0 && len(a.Entries) == 0 && a.LeaderCommitIndex == 0
}

// inTermLocked forgets earlier terms, and reports whether the term is the newest.
func (h *heartbeats) inTermLocked(term uint64) bool {
	if term > h.term {
		h.term, h.followers, h.received = term, map[hraft.ServerID]followerBeat{}, time.Time{}
	}
	return term == h.term && term != 0
}

// receive notes a heartbeat from the leader, which pauses for up to a fifth of the least timeout between two.
func (h *heartbeats) receive(term uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.inTermLocked(term) {
		return
	}
	now := time.Now()
	if !h.received.IsZero() {
		h.leeway.observe(now.Sub(h.received)-h.leeway.least/5, now)
	}
	h.received = now
}

// send makes a heartbeat through call. While the leeway excuses a late answer, send returns at once, without an answer
// and without an error: raft then renews its lease, and nothing else. A later send collects the answer.
func (h *heartbeats) send(
	id hraft.ServerID, term uint64, call func(*hraft.AppendEntriesResponse) error,
) (hraft.AppendEntriesResponse, error) {
	f := h.load(id, term)
	defer func() { h.store(id, term, f) }()
	if len(f.pending) > 0 {
		if resp, err := f.collect(); err != nil {
			return resp, err
		}
	}
	excused := time.Since(f.answered) < h.leeway.current()-h.leeway.least
	if f.pending == nil {
		if f.pending = make(chan beatAnswer, 1); excused {
			go h.exchange(call, f.pending)
		} else {
			h.exchange(call, f.pending)
		}
	}
	if excused {
		return hraft.AppendEntriesResponse{}, nil
	}
	return f.collect()
}

// collect waits for the pending answer. The transport's timeout bounds that.
func (f *followerBeat) collect() (hraft.AppendEntriesResponse, error) {
	a := <-f.pending
	if f.pending = nil; a.err == nil {
		f.answered = a.sent
	}
	return a.resp, a.err
}

func (h *heartbeats) exchange(call func(*hraft.AppendEntriesResponse) error, answer chan<- beatAnswer) {
	a := beatAnswer{sent: time.Now()}
	if a.err = call(&a.resp); a.err == nil {
		h.leeway.observe(time.Since(a.sent), time.Now())
	}
	answer <- a
}

// load returns what is known of a follower. Like raft, it takes the first heartbeat of a term for a contact. The
// pending answer goes to one caller only: raft has two goroutines for a member that was just removed and added again.
func (h *heartbeats) load(id hraft.ServerID, term uint64) followerBeat {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.inTermLocked(term) {
		return followerBeat{}
	}
	if f, ok := h.followers[id]; ok {
		h.followers[id] = followerBeat{answered: f.answered}
		return f
	}
	return followerBeat{answered: time.Now()}
}

func (h *heartbeats) store(id hraft.ServerID, term uint64, f followerBeat) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.inTermLocked(term) {
		h.followers[id] = f
		h.changed.Notify()
	}
}

// answeredSince reports whether a follower has answered a heartbeat that was sent at or after the time.
func (h *heartbeats) answeredSince(id hraft.ServerID, t time.Time) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return !h.followers[id].answered.Before(t)
}

// lastReceived returns when the newest leader's last heartbeat came, or zero.
func (h *heartbeats) lastReceived() time.Time {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.received
}
