package retry

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestBackoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := Backoff{Min: time.Second, Max: 5 * time.Second}
		expect := func(seconds ...time.Duration) {
			t.Helper()
			for _, s := range seconds {
				start := time.Now()
				if ok := b.Wait(t.Context()); !ok || time.Since(start) != s*time.Second {
					t.Fatalf("Wait = %v after %v, want true after %v", ok, time.Since(start), s*time.Second)
				}
			}
		}
		expect(1, 2, 4, 5, 5)
		b.Max = 12 * time.Second
		expect(10, 12)
		b.Reset()
		expect(1, 2)
		b = Backoff{Min: 3 * time.Second, Max: time.Second}
		expect(3, 1, 1)

		ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()
		if b.Wait(ctx) {
			t.Error("Wait outlasted its context")
		}
	})
}

func TestJitter(t *testing.T) {
	seen := map[time.Duration]bool{}
	for range 1000 {
		seen[Jitter(4)] = true
	}
	if len(seen) != 3 || !seen[2] || !seen[3] || !seen[4] {
		t.Errorf("Jitter(4ns) returned %v, want 2ns to 4ns", seen)
	}
	if Jitter(0) != 0 || Jitter(-time.Second) != 0 {
		t.Error("a delay that is not positive must become zero")
	}
}

func TestSignalMergesNotifications(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		Signal(nil).Notify()
		s := NewSignal()
		s.Notify()
		s.Notify()
		time.AfterFunc(time.Second, s.Notify)
		for _, want := range []time.Duration{0, time.Second, time.Minute} {
			start := time.Now()
			if ok := SleepOrWake(t.Context(), time.Minute, s); !ok || time.Since(start) != want {
				t.Fatalf("SleepOrWake = %v after %v, want true after %v", ok, time.Since(start), want)
			}
		}
	})
}

func TestBroadcastWakesCurrentWaiters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var b Broadcast
		b.Notify()
		for range 2 {
			start := time.Now()
			time.AfterFunc(time.Second, b.Notify)
			var wg sync.WaitGroup
			for range 3 {
				wg.Go(func() {
					<-b.Changed()
					if waited := time.Since(start); waited != time.Second {
						t.Errorf("woke after %v, want 1s", waited)
					}
				})
			}
			wg.Wait()
		}
	})
}

func TestClosed(t *testing.T) {
	c := make(chan struct{})
	if Closed(c) || Closed(nil) {
		t.Error("an open or nil channel counts as closed")
	}
	close(c)
	if !Closed(c) {
		t.Error("a closed channel counts as open")
	}
}
