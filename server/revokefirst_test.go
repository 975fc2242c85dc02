package server

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/peers"
)

func TestPersonIsRevokedBeforeAnyMemberIsAsked(t *testing.T) {
	var down, askedFirst atomic.Bool
	var w *scopeWorld
	w = newRevocationWorld(t, func(c *Config) {
		members := c.Cluster.Members
		c.Cluster.Members = func() []peers.MemberStatus {
			if down.Load() {
				return append(members(), peers.MemberStatus{ID: "down"})
			}
			return members()
		}
		c.Cluster.Dial = func(context.Context, identity.Member) (*grpc.ClientConn, error) {
			for range w.state.Revocations().All() {
				return nil, identity.ErrUnavailable
			}
			askedFirst.Store(true)
			return nil, identity.ErrUnavailable
		}
	})
	w.mustLogIn(claims{"email": "alice@example.org"})
	down.Store(true)
	made, err := adminv1.NewRevocationsClient(w.root).CreateRevocation(t.Context(),
		&revoking{Person: "alice@example.org"})
	w.ok(made, err)
	if askedFirst.Load() {
		t.Error("another member was asked first, want the revocation in force before that")
	}
	if stored, _ := w.state.Revocation(made.Name); len(stored.People) != 1 {
		t.Errorf("people = %q, want alice's subject", stored.People)
	}
	if said := strings.Join(made.Warnings, "\n"); !strings.Contains(said, "member down") || made.Report == nil {
		t.Errorf("warnings = %q and report = %v, want a report and the silent member", said, made.Report)
	}
}
