package raft

import (
	"context"
	"fmt"
	"testing"

	hraft "github.com/hashicorp/raft"
)

// A follower gets each entry once and in order, whether the leader's write or raft's append comes first.
func TestEarlyAppends(t *testing.T) {
	inner := newNarrow()
	inner.out = make(chan hraft.AppendFuture, 100)
	p := newPipeline(&transport{}, inner) // without its goroutines
	expect := func(want string) {
		t.Helper()
		got := ""
		for len(inner.sent) > 0 {
			r := <-inner.sent
			got += fmt.Sprintf("term %d, after %d/%d, commit %d:", r.Term, r.PrevLogEntry, r.PrevLogTerm,
				r.LeaderCommitIndex)
			for _, e := range r.Entries {
				got += fmt.Sprint(" ", e.Index)
			}
		}
		if got != want {
			t.Errorf("sent %q, want %q", got, want)
		}
	}
	raft := func(prev, prevTerm, commit uint64, entries ...*hraft.Log) {
		p.AppendEntries(&hraft.AppendEntriesRequest{
			Term: 3, PrevLogEntry: prev, PrevLogTerm: prevTerm, LeaderCommitIndex: commit, Entries: entries,
		}, nil)
	}
	write := func(entries ...*hraft.Log) {
		p.early.Store(&earlyBatch{entries: entries})
		p.sendEarly()
	}
	write(entry(1, 3))
	expect("") // raft has not said yet where the follower is
	raft(6, 2, 6)
	expect("term 3, after 6/2, commit 6:")
	write(entry(8, 3))
	expect("") // a gap
	write(entry(7, 4))
	expect("") // this member writes as another leader's follower
	write(entry(7, 3), entry(8, 3))
	p.sendEarly()
	expect("term 3, after 6/2, commit 6: 7 8")
	raft(6, 2, 6, entry(7, 3), entry(8, 3))
	expect("")
	p.index, p.term = 8, 3
	write(entry(9, 3))
	expect("term 3, after 8/3, commit 8: 9")
	raft(8, 3, 8, entry(9, 3), entry(10, 3))
	expect("term 3, after 9/3, commit 8: 10")
	write(entry(11, 3))
	expect("term 3, after 10/3, commit 8: 11")
	raft(10, 3, 10, entry(11, 3))
	expect("term 3, after 11/3, commit 10:")
}

// The leader dies after its followers have a command that it never wrote. They keep it, and it gets it from them.
func TestLeaderDiesBeforeItsOwnWrite(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, patient)
	old := c.leader()
	for _, m := range c.others(old) {
		c.propose(m, m.name)
	}
	command := &hraft.Log{Index: old.raft.LastIndex() + 1, Term: old.raft.CurrentTerm(), Data: []byte("early")}
	eventually(t, "both followers have the command", func() bool {
		written := old.transport.offer([]*hraft.Log{command}) // again, for a pipeline that is new
		context.AfterFunc(old.ctx, written)                   // raft cannot stop while the answers are held back
		rest := c.others(old)
		return rest[0].logs.LastCommand() == command.Index && rest[1].logs.LastCommand() == command.Index
	})
	if old.raft.CommitIndex() >= command.Index {
		t.Error("the leader counts answers for an entry that it is still writing")
	}
	old.crash()
	old.machine = &machine{}
	c.start(old, false)
	c.propose(old, "after")
	c.same("early", "after")
}

// A follower may have a command that its leader lost in a crash. The next leader commits another entry at that index,
// and raft can announce that in an append that ends before it. The follower must not take its own entry for that one.
func TestCommitIndexCountsOnlyAsFarAsTheAppend(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, patient)
	leader := c.leader()
	follower := c.others(leader)[0]
	c.propose(follower, "before")
	last, term := leader.raft.LastIndex(), leader.raft.CurrentTerm()
	header := hraft.RPCHeader{
		ProtocolVersion: hraft.ProtocolVersionMax, ID: []byte(leader.self), Addr: []byte(leader.cfg.Address),
	}
	send := func(commit uint64, entries ...*hraft.Log) bool {
		var resp hraft.AppendEntriesResponse
		err := leader.transport.AppendEntries(follower.self, hraft.ServerAddress(follower.cfg.Address),
			&hraft.AppendEntriesRequest{
				RPCHeader: header, Term: term, PrevLogEntry: last, PrevLogTerm: term,
				LeaderCommitIndex: commit, Entries: entries,
			}, &resp)
		return err == nil && resp.Success
	}
	lost := &hraft.Log{Index: last + 1, Term: term, Data: []byte("lost")}
	eventually(t, "the follower takes both appends", func() bool { return send(last, lost) && send(lost.Index) })
	if got := follower.raft.CommitIndex(); got != last {
		t.Errorf("the follower has committed up to %d, but its log is known to be the leader's up to %d", got, last)
	}
}
