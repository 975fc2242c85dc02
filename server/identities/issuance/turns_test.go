package issuance

import (
	"context"
	"errors"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
)

func TestBatchesTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all, begun := newTurns(), time.Now()
		take := func(ctx context.Context, after time.Duration, want error) func() {
			t.Helper()
			end, _, err := all.take(ctx, "a", identity.MaxBatch)
			if !errors.Is(err, want) || time.Since(begun) != after {
				t.Fatalf("%v after %v, want %v after %v", err, time.Since(begun), want, after)
			}
			return end
		}
		var ends []func()
		for range turnRoom * runtime.GOMAXPROCS(0) / (identity.MaxBatch + callWeight) {
			ends = append(ends, take(t.Context(), 0, nil))
		}
		leaves, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()
		take(leaves, time.Millisecond, context.DeadlineExceeded)
		ends[0]()
		ends = append(ends, take(t.Context(), time.Millisecond, nil))
		ends = append(ends, take(t.Context(), turnLasts, nil)) // the others are stuck
		for _, end := range ends {
			end() // a second release would panic
		}
	})
}

func TestFloodOfOneAgentDelaysOthersByOneTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all, begun := newTurns(), time.Now()
		var flood sync.WaitGroup
		for range 40 * runtime.GOMAXPROCS(0) { // each is stuck for all of its turn
			flood.Go(func() { all.take(t.Context(), "flood", identity.MaxBatch) })
		}
		synctest.Wait()
		if _, _, err := all.take(t.Context(), "other", identity.MaxBatch); err != nil || time.Since(begun) > turnLasts {
			t.Errorf("error %v after %v", err, time.Since(begun))
		}
		if flood.Wait(); len(all.gates) != 0 {
			t.Errorf("%d agents are still remembered", len(all.gates))
		}
	})
}

type banAll struct{ allowAll }

func (banAll) LiveAgent(rpc.Caller) (*identity.Agent, error) { return nil, identity.ErrDenied }

func TestBatchIsAdmittedAgainAfterItsWait(t *testing.T) {
	m := servertest.NewMember(t)
	agent := m.Node("a")
	for _, want := range []error{identity.ErrDenied, identity.ErrUnavailable} {
		synctest.Test(t, func(t *testing.T) {
			var cutOff atomic.Bool
			s := New(Config{RPC: m.RPC, Access: banAll{}, Ready: func() error {
				if cutOff.Load() {
					return identity.ErrUnavailable
				}
				return nil
			}})
			room := int64(turnRoom * runtime.GOMAXPROCS(0))
			s.turns.room.TryAcquire(room)
			time.AfterFunc(time.Second, func() {
				cutOff.Store(want == identity.ErrUnavailable)
				s.turns.room.Release(room)
			})
			ctx := rpc.WithCall(t.Context(), rpc.Call{Caller: rpc.Caller{Kind: rpc.Agent}, Agent: &agent})
			_, err := s.IssueX509(ctx, &workloadv1.IssueX509Request{Requests: []*workloadv1.X509Request{{}}})
			if !errors.Is(err, want) || !s.turns.room.TryAcquire(room) {
				t.Errorf("%v, want %v and the turn given back", err, want)
			}
		})
	}
}
