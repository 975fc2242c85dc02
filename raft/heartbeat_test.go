package raft

import (
	"errors"
	"os"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	hraft "github.com/hashicorp/raft"
)

// A follower whose packets are dropped must not hold the lease for longer than the leeway, however often raft tries.
func TestSilenceIsExcusedOnlyForTheLeeway(t *testing.T) {
	for delay, want := range map[time.Duration]time.Duration{0: 0, time.Second: 3 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			const pace, attempts = 100 * time.Millisecond, 3
			h := heartbeats{leeway: testLeeway()}
			h.leeway.observe(delay, time.Now())
			calls := 0
			dropped := func(*hraft.AppendEntriesResponse) error {
				calls++
				time.Sleep(5 * time.Second)
				return os.ErrDeadlineExceeded
			}
			var renewed time.Duration
			for begin, failures := time.Now(), 0; failures < attempts; time.Sleep(pace) {
				resp, err := h.send("m2", 7, dropped)
				switch {
				case resp.Success:
					t.Fatal("an answer was made up")
				case err != nil:
					failures++
				default:
					renewed = time.Since(begin) + pace
				}
			}
			if renewed != want || calls != attempts {
				t.Errorf("after a delay of %v: renewed for %v, want %v; %d calls", delay, renewed, want, calls)
			}
		})
	}
}

func TestFailedHeartbeatIsNotExcused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := heartbeats{leeway: testLeeway()}
		h.leeway.observe(time.Second, time.Now())
		refused := errors.New("refused")
		call := func(*hraft.AppendEntriesResponse) error { return refused }
		if _, err := h.send("m2", 7, call); err != nil {
			t.Fatalf("before the answer: %v", err)
		}
		synctest.Wait()
		if _, err := h.send("m2", 7, call); !errors.Is(err, refused) {
			t.Errorf("after the failure: %v", err)
		}
	})
}

func TestOnlyOneLeadersHeartbeatsAreCompared(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := heartbeats{leeway: testLeeway()}
		for _, term := range []uint64{7, 8, 7} {
			time.Sleep(500 * time.Millisecond)
			h.receive(term)
		}
		if got := h.leeway.current(); got != time.Second {
			t.Errorf("the timeout is %v after an election", got)
		}
		if h.receive(8); h.leeway.current() != 2400*time.Millisecond {
			t.Errorf("the timeout is %v after a heartbeat that was 300 ms late", h.leeway.current())
		}
	})
}

// Raft's goroutine for a removed member may outlive that member's return, and neither may wait for the other's answer.
func TestTwoSendersToOneMemberBothEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := heartbeats{leeway: testLeeway()}
		h.leeway.observe(time.Second, time.Now())
		slow := func(*hraft.AppendEntriesResponse) error { time.Sleep(5 * time.Second); return nil }
		h.send("m2", 7, slow)
		time.Sleep(4 * time.Second) // the excuse has ended
		var senders sync.WaitGroup
		for range 2 {
			senders.Go(func() {
				if _, err := h.send("m2", 7, slow); err != nil {
					t.Error(err)
				}
			})
		}
		senders.Wait()
	})
}
