package adminapi

import (
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

// Without a majority that agrees on the time, a power could begin hours ago or in a year.
func TestNoPowerWithoutAnAgreedTime(t *testing.T) {
	r := newRotor(t)
	admin, ctx := r.srv, rpc.WithCall(t.Context(), rpc.Call{Caller: rpc.Caller{Kind: rpc.Local}})
	boss := &adminv1.Entry{
		SpiffeId: "spiffe://example.org/boss", Selectors: []string{"k8s:cluster:c", "k8s:ns:ops"}, Admin: true,
		ExpiresAt: timestamppb.New(r.Now.Add(24 * time.Hour)),
	}
	r.Crowd(nil, "m2", "m3")
	if _, err := admin.CreateEntry(ctx, boss); !errors.Is(err, identity.ErrUnavailable) {
		t.Fatalf("while the others are silent: %v", err)
	}
	r.Crowd(nil, "m3")
	e, err := admin.CreateEntry(ctx, boss)
	if err != nil {
		t.Fatalf("as soon as a majority answers: %v", err)
	}

	r.Now = r.Now.Add(2 * time.Hour) // longer than the power waits for m3
	r.Crowd(map[string]time.Duration{"m2": 365 * 24 * time.Hour}, "m3")
	e.ExpiresAt = nil
	if _, err := admin.UpdateEntry(ctx, e); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("while the only other member is a year ahead: %v", err)
	}
	if kept, _ := r.State.Entry(e.Id); !kept.Empowers(r.Now) {
		t.Errorf("the admin has lost the power until %v", kept.PowerSince)
	}
	if _, err := admin.DeleteEntry(ctx, &adminv1.NameRequest{Name: e.Id}); err != nil {
		t.Errorf("taking the power away: %v", err)
	}
}
