package raft

import (
	"context"
	"sync"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
)

// followers records how far each follower has acknowledged the leader's log, which the library does not expose.
type followers struct {
	advanced retry.Broadcast // a follower has acknowledged more entries

	mu        sync.Mutex
	byID      map[hraft.ServerID]*follower
	committed position // the newest command that this member knows to be committed
}

// position identifies a log entry.
type position struct{ index, term uint64 }

type follower struct {
	address   hraft.ServerAddress
	term      uint64 // in which this member leads it
	matched   uint64 // it has the log up to this index
	told      uint64 // the highest commit index that was sent to it
	notifying bool   // a commit notice is on its way
}

// acknowledged records that a follower has accepted an append.
func (t *transport) acknowledged(id hraft.ServerID, at hraft.ServerAddress, a *hraft.AppendEntriesRequest) {
	all := &t.followers
	all.mu.Lock()
	defer all.mu.Unlock()
	f := all.byID[id]
	if f != nil && f.term > a.Term {
		return
	} else if f == nil || f.term < a.Term {
		f = &follower{term: a.Term}
		all.byID[id] = f
	}
	f.address, f.matched = at, a.PrevLogEntry+uint64(len(a.Entries))
	f.told = max(f.told, min(a.LeaderCommitIndex, f.matched))
	all.advanced.Notify()
	t.notifyLocked(id, f)
}

// committed is told the last command of each committed batch. It does not block.
func (t *transport) committed(index, term uint64) {
	all := &t.followers
	all.mu.Lock()
	defer all.mu.Unlock()
	all.committed = position{index, term}
	for id, f := range all.byID {
		if f.term < term {
			delete(all.byID, id)
		} else {
			t.notifyLocked(id, f)
		}
	}
}

// notifyLocked tells a follower at once that an entry is committed. The library says so only with its next append,
// which for a single write comes up to 200 ms later.
//
// The notice is an empty append that names the committed entry as its previous entry and as the commit index. It is
// true under any leader: a follower accepts it only if it has exactly that entry, and so all entries before it.
func (t *transport) notifyLocked(id hraft.ServerID, f *follower) {
	entry, address := t.followers.committed, f.address
	if f.notifying || f.term != entry.term || f.matched < entry.index || f.told >= entry.index {
		return
	}
	f.notifying, f.told = true, entry.index
	t.n.spawn(func() {
		notice := &hraft.AppendEntriesRequest{
			RPCHeader: t.n.header(), Term: entry.term,
			PrevLogEntry: entry.index, PrevLogTerm: entry.term, LeaderCommitIndex: entry.index,
		}
		// If the notice is lost, the library's next append carries the commit index.
		_ = t.sendAppend(id, address, notice, new(hraft.AppendEntriesResponse))
		t.followers.mu.Lock()
		defer t.followers.mu.Unlock()
		f.notifying = false
		t.notifyLocked(id, f)
	})
}

// await reports whether a follower acknowledges the leader's log up to an entry before ctx ends.
func (all *followers) await(ctx context.Context, id hraft.ServerID, entry position) bool {
	for {
		all.mu.Lock()
		f, advanced := all.byID[id], all.advanced.Changed()
		has := f != nil && f.term == entry.term && f.matched >= entry.index
		all.mu.Unlock()
		if has {
			return true
		}
		select {
		case <-advanced:
		case <-ctx.Done():
			return false
		}
	}
}
