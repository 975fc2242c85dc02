package rpc

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
)

// fullTurnstile has no place free, as while the calls before are waiting for a processor.
func fullTurnstile() *turnstile {
	ts := &turnstile{places: make(chan struct{}, 1)}
	ts.places <- struct{}{}
	return ts
}

func TestTurnstile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ts := fullTurnstile()
		for range freeCalls {
			if err := ts.enter(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		leaves, leave := context.WithCancel(t.Context())
		done := make(chan error, 3)
		for _, ctx := range []context.Context{t.Context(), leaves, t.Context()} {
			go func() { done <- ts.enter(ctx) }()
		}
		if synctest.Wait(); len(done) != 0 {
			t.Fatal("a call beyond the free ones did not wait")
		}
		if leave(); !errors.Is(<-done, context.Canceled) {
			t.Error("a caller who has left went through")
		}
		<-ts.places // no call ends, so none of them holds its place while it runs
		if err := errors.Join(<-done, <-done); err != nil || len(ts.places) != 0 {
			t.Errorf("%v, with %d places taken", err, len(ts.places))
		}
		for range freeCalls + 3 {
			ts.leave()
		}
		if n := ts.running.Load(); n != 0 {
			t.Errorf("%d calls count as running", n)
		}
	})
}

func TestWhoWaitsAtTheTurnstile(t *testing.T) {
	probe, call := RowOf("/grpc.health.v1.Health/Check"), RowOf("/grpc.health.v1.Health/Watch")
	for _, kind := range []Kind{Guest, Workload, Agent, Member, Local, Remote} {
		who := Caller{Kind: kind}
		if want := slices.Contains([]Kind{Guest, Workload, Agent}, kind); queues(who, &call) != want {
			t.Errorf("a call of %s waits: %v", kind, !want)
		}
		if queues(who, &probe) {
			t.Errorf("a probe of %s waits", kind)
		}
	}
}
