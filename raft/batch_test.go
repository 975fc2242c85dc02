package raft

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// queue enqueues numbered commands one after the other.
func queue(t *testing.T, n *Node, count int) (cmds []string, answers []<-chan outcome) {
	for i := range count {
		cmd := fmt.Sprint("batched-", i)
		done, err := n.enqueue(within(t), []byte(cmd))
		if err != nil {
			t.Fatal(err)
		}
		cmds, answers = append(cmds, cmd), append(answers, done)
	}
	return cmds, answers
}

func TestBatchTakesWhatWaits(t *testing.T) {
	t.Parallel()
	waiting := make(chan *proposal, 2*maxBatch)
	for range maxBatch + 3 {
		waiting <- &proposal{}
	}
	for _, want := range []int{maxBatch, 3} {
		first := <-waiting
		if got := batchFrom(first, waiting); len(got) != want || got[0] != first {
			t.Errorf("a batch of %d, want %d", len(got), want)
		}
	}
	if got := batchFrom(&proposal{}, waiting); len(got) != 1 {
		t.Errorf("a lone command is in a batch of %d", len(got))
	}
}

// Forwarded commands get their own answers, also among those that take another way because they are large or refused.
func TestBatchOfForwardedCommands(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, func(c *Config) { c.Check = refuseBad })
	m := c.follower()
	var writers sync.WaitGroup
	for i := range 3 * maxBatch {
		writers.Go(func() {
			cmd := fmt.Sprint("forwarded-", i)
			if i%50 == 0 {
				cmd += strings.Repeat("x", readBuffer)
			} else if i%50 == 1 {
				cmd = "bad"
			}
			got, err := m.Propose(within(t), []byte(cmd))
			if errors.Is(err, ErrUnknownOutcome) { // a starved machine changes leaders
				return
			}
			if cmd == "bad" && !errors.Is(err, ErrRefused) || cmd != "bad" && string(got) != "done:"+cmd {
				t.Errorf("command %d: %.30q, %v", i, got, err)
			}
		})
	}
	writers.Wait()
	for _, m := range c.members {
		eventually(t, "nothing in flight", func() bool {
			m.inflight.mu.Lock()
			defer m.inflight.mu.Unlock()
			return m.inflight.n == 0
		})
	}
}

func refuseBad(cmd []byte) error {
	if string(cmd) == "bad" {
		return errors.New("unknown command")
	}
	return nil
}

// A batch that is not answered holds up the next only for a while. All commands keep their order and their own answers.
func TestBatchesGoOnBehindASlowOne(t *testing.T) {
	t.Parallel()
	m := newCluster(t, 1, nil).leader()
	m.settled(within(t))
	gate := make(chan struct{})
	m.machine.mu.Lock()
	m.machine.gate = gate
	m.machine.mu.Unlock()
	before, _ := m.logs.LastIndex()
	cmds, answers := queue(t, m.Node, 2*maxBatch+5)
	func() {
		defer close(gate)
		last := before + uint64(len(cmds))
		eventually(t, "all commands in the log", func() bool { return m.logs.LastCommand() == last })
		if len(answers[0]) != 0 {
			t.Error("a command is answered before it is applied")
		}
	}()
	for i, done := range answers {
		if o := <-done; o.err != nil || o.a.index != before+1+uint64(i) || string(o.a.result) != "done:"+cmds[i] {
			t.Fatalf("%s: entry %d, %q, %v", cmds[i], o.a.index, o.a.result, o.err)
		}
	}
	if got := m.machine.all(); !slices.Equal(got, cmds) {
		t.Errorf("applied: %v", got)
	}
}

// Each command of a batch that raft refuses may be tried again.
func TestBatchOnAFollower(t *testing.T) {
	t.Parallel()
	_, answers := queue(t, newCluster(t, 2, nil).follower().Node, 3)
	for _, done := range answers {
		if o := <-done; !errors.Is(o.err, errNotExecuted) {
			t.Errorf("on a follower: %v", o.err)
		}
	}
}

// A command that is refused, or finds no room, is not queued, and Close does not wait for it.
func TestBatchRefusals(t *testing.T) {
	t.Parallel()
	n := &Node{ctx: t.Context(), proposals: make(chan *proposal, 1)}
	n.inflight.init()
	n.cfg = Config{LeaderWait: time.Minute, Check: refuseBad}
	if _, err := n.enqueue(t.Context(), []byte("bad")); !errors.Is(err, ErrRefused) {
		t.Errorf("a bad command: %v", err)
	}
	queue(t, n, 1)
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := n.enqueue(ended, []byte("late")); !errors.Is(err, errNotExecuted) {
		t.Errorf("a full queue: %v", err)
	}
	if n.offer(&proposal{}) {
		t.Error("a full queue takes an offer")
	}
	if len(n.proposals) != 1 || n.inflight.n != 1 {
		t.Errorf("%d are queued and %d in flight, want 1", len(n.proposals), n.inflight.n)
	}
}
