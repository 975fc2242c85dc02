package batching

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// serve runs the queue. Each batch occupies its worker until the test takes it.
func serve(t *testing.T, q *Queue[int]) (next func() []int) {
	batches := make(chan []int)
	go q.Run(t.Context(), func(b []int) {
		select {
		case batches <- b:
		case <-t.Context().Done():
		}
	})
	return func() []int {
		synctest.Wait()
		select {
		case b := <-batches:
			return b
		default:
			return nil
		}
	}
}

func want(t *testing.T, got []int, want ...int) {
	t.Helper()
	if !slices.Equal(got, want) {
		t.Fatalf("batch %v, want %v", got, want)
	}
}

func TestBatchesGrowUnderLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := NewQueue[int](3, 1)
		next := serve(t, q)
		for i := range 5 {
			q.Put("", i)
			synctest.Wait()
		}
		want(t, next(), 0)
		want(t, next(), 1, 2, 3)
		want(t, next(), 4)
		want(t, next())
	})
}

func TestBatchWaitsForWhatWasAnnounced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := NewQueue[int](3, 1)
		next := serve(t, q)
		q.Expect(1)
		q.Put("", 0)
		want(t, next())
		q.Put("", 1)
		q.Expect(-1)
		want(t, next(), 0, 1)

		q.Expect(1) // which never comes
		for i := range 4 {
			q.Put("", i)
		}
		want(t, next(), 0, 1, 2)
		want(t, next())
		time.Sleep(gatherFor)
		want(t, next(), 3)
	})
}

func TestLanesShareNoBatchAndNoWorker(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := NewQueue[int](3, 1)
		next := serve(t, q)
		for i, lane := range []string{"slow", "slow", "other", "slow", "other"} {
			q.Put(lane, i)
			synctest.Wait()
		}
		want(t, next(), 0)
		want(t, next(), 2) // it did not wait for the worker of the slow lane
		want(t, next(), 1, 3)
		want(t, next(), 4)
		want(t, next())
		if n := len(q.waiting) + len(q.serving); n != 0 {
			t.Errorf("the idle queue remembers %d lanes, want none", n)
		}
	})
}

func TestStopReturnsWhatWasNotServed(t *testing.T) {
	q := NewQueue[int](3, 1)
	q.Put("", 1)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	q.Run(ctx, func([]int) { t.Error("served after the end") })
	want(t, q.Stop(), 1)
	if q.Put("", 2) {
		t.Error("a stopped queue took a request")
	}
}

func TestDiaryGroupsANodeAndSpreadsAFleet(t *testing.T) {
	now, within := time.Now(), 10*time.Minute
	var fifths [5]int
	for range 1000 {
		d, seats := Diary{Seats: 50}, map[time.Time]int{}
		for range 110 {
			seats[d.Book(now, now, within)]++
		}
		for at, n := range seats {
			if fifths[5*at.Sub(now)/within]++; n > d.Seats || len(seats) != 3 {
				t.Fatalf("%d renewals at one of %d moments", n, len(seats))
			}
		}
	}
	if slices.Min(fifths[:]) < 400 {
		t.Errorf("moments per fifth of the period: %v", fifths)
	}
}

func TestDiaryKeepsToThePeriod(t *testing.T) {
	now, d := time.Now(), Diary{Seats: 50}
	for i := range 1000 {
		earliest, within := now.Add(time.Duration(i*7919%500)*time.Minute), time.Duration(i%3)*time.Minute
		if after := d.Book(now, earliest, within).Sub(earliest); after < 0 || after > within || len(d.open) > maxOpen {
			t.Fatalf("%v into a period of %v, with %d appointments", after, within, len(d.open))
		}
	}
}
