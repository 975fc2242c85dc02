package store

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"

	"countersign.io/countersign/store/txn"
)

// betweenSteps is a context that calls a function whenever a trial that holds the state asks whether to go on.
type betweenSteps struct {
	context.Context
	store *Store
	call  func()
}

func (c betweenSteps) Err() error {
	if c.store.applying.held.TryLock() {
		c.store.applying.held.Unlock()
	} else {
		c.call()
	}
	return c.Context.Err()
}

// fillTxn collects a transaction of at least the size, whose last step is refused.
func (r *txnRig) fillTxn(size int) {
	ctx := r.begin()
	for n := 0; size > 0; n++ {
		r.entry(ctx, fmt.Sprint("e", n), fmt.Sprint("/", strings.Repeat("a", 200), n), "")
		size -= len(r.txn.Steps[n])
	}
	noErr(r.t, r.DeleteEntry(ctx, "none"))
}

func TestLargeTrialGivesWayToWrites(t *testing.T) {
	for _, row := range []struct {
		name         string
		size, writes int
		wantFirst    int // writes that are applied before the trial ends
		want         error
	}{
		{"a small trial finishes first", 1000, 1, 0, nil},
		{"a large trial begins again", 2 * partBytes, 2, 2, nil},
		{"a large trial gives up", 2 * partBytes, maxTrials, maxTrials - 1, txn.ErrInterrupted},
	} {
		t.Run(row.name, func(t *testing.T) {
			r := newTxnRig(t)
			r.fillTxn(row.size)
			var writers sync.WaitGroup
			before, started, first := r.Revision(), 0, 0
			ctx := betweenSteps{t.Context(), r.Store, func() {
				first = int(r.Revision() - before)
				if started == row.writes {
					return
				}
				started++
				name := fmt.Sprint("write", started)
				writers.Go(func() { r.entry(t.Context(), name, "/"+name, "") })
				for !r.applying.wanted() {
					runtime.Gosched()
				}
			}}

			res, err := r.TryTxn(ctx, r.txn)
			writers.Wait()
			if !errors.Is(err, row.want) || (err == nil && len(res.Refusals) != 1) {
				t.Errorf("got %+v and %v, want the error %v, or else one refusal", res, err, row.want)
			}
			if first != row.wantFirst {
				t.Errorf("%d writes went first, want %d", first, row.wantFirst)
			}
			if entries, _ := r.Entries("", 100); len(entries) != row.writes {
				t.Errorf("the store has %d entries, want only the %d that were written", len(entries), row.writes)
			}
			checkConsistent(t, r.Store)
		})
	}
}

func TestTrialStopsWhenItsCallerHasGone(t *testing.T) {
	r := newTxnRig(t)
	r.fillTxn(10_000)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	if _, err := r.TryTxn(betweenSteps{ctx, r.Store, cancel}, r.txn); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v, want the trial to be canceled", err)
	}
	checkConsistent(t, r.Store)
}
