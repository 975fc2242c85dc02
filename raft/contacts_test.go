package raft

import (
	"context"
	"testing"
)

// TestCancelledQuestionKeepsItsConnection: every read barrier cancels its question to the slowest voter, and must not
// pay a TLS handshake for it. A question that times out does end the connection.
func TestCancelledQuestionKeepsItsConnection(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, nil)
	asker, other := c.follower(), c.leader()
	var to Member
	for _, m := range other.Members() {
		if m.ID == other.name {
			to = m
		}
	}
	l, err := asker.peers.linkTo(within(t), to.ID, to.Address)
	if err != nil {
		t.Fatal(err)
	}
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := asker.askMember(cancelled, to, request{kind: kindTerm}); err == nil || l.dead() {
		t.Fatalf("cancelled: error %v, connection ended: %v", err, l.dead())
	}
	late, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	if _, err := asker.askMember(late, to, request{kind: kindTerm}); err == nil || !l.dead() {
		t.Fatalf("timed out: error %v, connection ended: %v", err, l.dead())
	}
}
