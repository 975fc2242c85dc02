package operator

import (
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/state/featurelevel"
	"countersign.io/countersign/server/peers"
	"countersign.io/countersign/server/rpc"
)

// An admin asks a member whose clock is behind. SVIDs that the other members issued earlier must not gain the power.
func TestPowerBeginsByTheMajoritysClock(t *testing.T) {
	r := newRotor(t)
	r.State.ForceLevel(featurelevel.Digests - 1) // later, power goes by no clock
	r.Crowd(nil)
	health := r.Cluster.Health
	r.Cluster.Health = func(ctx context.Context) ([]peers.MemberHealth, error) {
		all, err := health(ctx)
		for i := range all {
			all[i].Applied = 1 << 40
		}
		return all, err
	}
	const behind = 3 * time.Hour
	r.Jump(-behind)
	check := func(what string, e *adminv1.Entry, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		now := r.Now.Add(behind)
		if kept, _ := r.State.Entry(e.Id); kept.Empowers(now.Add(-time.Minute)) || !kept.Empowers(now) {
			t.Errorf("%s at %v, its power begins at %v", what, now, kept.PowerSince)
		}
	}
	admin, ctx := r.srv, rpc.WithCall(t.Context(), rpc.Call{Caller: rpc.Caller{Kind: rpc.Local}})
	e, err := admin.CreateEntry(ctx, &adminv1.Entry{
		SpiffeId: "spiffe://example.org/boss", Selectors: []string{"k8s:cluster:c", "k8s:ns:ops"}, Admin: true,
		ExpiresAt: timestamppb.New(r.Now.Add(behind + time.Hour)),
	})
	check("created", e, err)

	r.Now = r.Now.Add(2 * time.Hour) // it has expired for all members but this one
	e.ExpiresAt = nil
	e, err = admin.UpdateEntry(ctx, e)
	check("prolonged", e, err)
}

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
