package clock

import (
	"context"
	"encoding/json"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/server/calls/peers"
)

// silentCluster has members whose answers never come.
type silentCluster struct{ Cluster }

type healthPoll func(ctx context.Context, enough func([]peers.MemberHealth) bool) ([]peers.MemberHealth, error)

// polledCluster has members whose answers come from a function.
type polledCluster struct {
	silentCluster
	poll healthPoll
}

func (c polledCluster) HealthUntil(ctx context.Context,
	enough func([]peers.MemberHealth) bool) ([]peers.MemberHealth, error) {
	return c.poll(ctx, enough)
}

func (silentCluster) Members() []peers.MemberStatus { return nil }

func (silentCluster) HealthUntil(ctx context.Context, _ func([]peers.MemberHealth) bool) ([]peers.MemberHealth, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

// TestKnownTimeKeepsItsDeadline: a caller does not wait beyond its own deadline for the poll of another.
func TestKnownTimeKeepsItsDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := New(Config{Self: peers.Self{MemberID: "m1", Now: time.Now}, Cluster: silentCluster{}})
		go s.KnownTime(t.Context())
		synctest.Wait()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := s.KnownTime(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v, want the caller's deadline", err)
		}
	})
}

// A member that hangs is awaited only if the others cannot confirm this member's clock.
func TestKnownTimeNeedsOnlyAMajority(t *testing.T) {
	for offset, want := range map[time.Duration]time.Duration{0: 0, time.Hour: 2 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			ask := func(_ context.Context, enough func([]peers.MemberHealth) bool) (all []peers.MemberHealth, _ error) {
				for _, id := range []string{"m1", "m2", "hung"} {
					all = append(all, peers.MemberHealth{MemberStatus: peers.MemberStatus{ID: id, Voter: true}})
				}
				info, err := json.Marshal(peers.MemberInfo{Now: time.Now().Add(offset)})
				all[0].Reachable, all[1].Reachable, all[1].Info = true, true, info
				if !enough(all) {
					time.Sleep(2 * time.Second)
				}
				return all, err
			}
			self := peers.Self{MemberID: "m1", Now: time.Now}
			s := New(Config{Self: self, Cluster: polledCluster{poll: ask}})
			began := time.Now()
			_, err := s.KnownTime(t.Context())
			if took := time.Since(began); took != want || (err == nil) != (offset == 0) {
				t.Errorf("with m2 ahead by %v, it took %v with error %v; want %v", offset, took, err, want)
			}
		})
	}
}
