package apply

import (
	"cmp"
	"context"
	"errors"
	"io"
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

const mib = 1 << 20

// chartBudget has 512 MiB, of which 32 MiB are the reserve.
func chartBudget() *budget { return newBudget(820 * mib) }

// role says what a stalled call is doing.
type role int

const (
	reading  role = iota
	waiting       // an apply that receives its records, or waits for its turn
	planning      // an apply in its turn
)

// stall starts a call that takes memory, and then ignores its context until the test ends.
func stall(t *testing.T, b *budget, r role, size int64) <-chan error {
	result, end := make(chan error, 1), make(chan struct{})
	t.Cleanup(func() { close(end) })
	go func() {
		result <- b.run(t.Context(), r == reading, func(_ context.Context, l *lease) error {
			if err := cmp.Or(l.pin(r == planning), l.grow(size-callCost)); err != nil {
				return err
			}
			<-end
			return nil
		})
	}()
	synctest.Wait()
	return result
}

func TestCallsShareTheBudget(t *testing.T) {
	type call struct {
		role role
		mib  int64
		want error // nil: it holds its memory in the end
	}
	for name, calls := range map[string][]call{
		"reads share a limit":               {{reading, 300, nil}, {reading, 220, errBusy}, {reading, 100, nil}},
		"applies share a limit":             {{planning, 300, nil}, {waiting, 220, errBusy}, {waiting, 100, nil}},
		"a deny fits beside the largest":    {{planning, 480, nil}, {reading, 32, errEvicted}, {waiting, 8, nil}},
		"a read does not evict an apply":    {{waiting, 450, nil}, {reading, 100, errBusy}},
		"an apply evicts only what it must": {{reading, 50, nil}, {reading, 400, errEvicted}, {waiting, 400, nil}},
		"an apply evicts several reads": {
			{reading, 200, errEvicted}, {reading, 200, errEvicted}, {waiting, 450, nil},
		},
		"reads go before applies":          {{waiting, 400, nil}, {reading, 100, errEvicted}, {waiting, 50, nil}},
		"a deny evicts a stalled apply":    {{waiting, 32, nil}, {waiting, 480, errEvicted}, {waiting, 3, nil}},
		"a large apply evicts no deny":     {{planning, 400, nil}, {waiting, 3, nil}, {waiting, 111, errBusy}},
		"the apply in its turn goes first": {{waiting, 3, nil}, {waiting, 200, errEvicted}, {planning, 400, nil}},
		"nothing is evicted in vain":       {{planning, 400, nil}, {reading, 50, nil}, {waiting, 200, errBusy}},
		"a call that can never fit":        {{reading, 100, nil}, {waiting, 500, identity.ErrInvalid}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b := chartBudget()
				var results []<-chan error
				for _, c := range calls {
					results = append(results, stall(t, b, c.role, c.mib*mib))
				}
				for i, c := range calls {
					var err error
					select {
					case err = <-results[i]:
					default:
					}
					if !errors.Is(err, c.want) {
						t.Errorf("call %d: got %v, want %v", i, err, c.want)
					}
				}
			})
		})
	}
}

func TestIdleStreamsDoNotKeepADenyOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := chartBudget()
		oldest := stall(t, b, waiting, callCost)
		for range b.total/callCost - 1 {
			stall(t, b, waiting, callCost)
		}
		deny := stall(t, b, waiting, callCost+1000)
		for range 10 {
			stall(t, b, waiting, callCost)
		}
		if len(deny) > 0 {
			t.Errorf("the deny failed: %v", <-deny)
		}
		if len(oldest) == 0 {
			t.Error("the oldest stream has kept its memory")
		}
	})
}

func TestBacklogIsBoundedWithoutAMemoryLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBudget(math.MaxInt64)
		for _, size := range []int64{2000 * mib, maxBacklog} {
			if result := stall(t, b, reading, size); len(result) > 0 {
				t.Fatalf("a read of %d bytes failed: %v", size, <-result)
			}
		}
		if err := <-stall(t, b, reading, 10*mib); !errors.Is(err, errBusy) {
			t.Errorf("got %v, want the member to be busy", err)
		}
	})
}

// repeating is a stream that sends one message many times. It announces no records, so a whole request is malformed.
type repeating struct {
	applyStream
	ctx  context.Context
	json string
	left int
}

func (r *repeating) Context() context.Context { return r.ctx }

func (r *repeating) Recv() (*adminv1.ApplyRequest, error) {
	if r.left == 0 {
		return nil, io.EOF
	}
	r.left--
	records := []*adminv1.ManifestRecord{{Kind: "entries", Json: []byte(r.json)}}
	return &adminv1.ApplyRequest{Options: &adminv1.ApplyOptions{}, Records: records}, nil
}

func TestReceivingStopsAtTheBudget(t *testing.T) {
	emptyItems := `{"dns_names":[""` + strings.Repeat(`,""`, 10_000) + `]}`
	for _, row := range []struct {
		json     string
		messages int
		want     string
	}{
		{emptyItems, 2, "malformed"},
		{emptyItems, 50, "needs more than"}, // only 1.5 MB are sent
		{`{"dns_names":[null` + strings.Repeat(`,null`, 10_000) + `]}`, 5, "needs more than"},
		{`{}`, 50_000, "needs more than"},
	} {
		s := &Service{memory: newBudget(16 * mib)}
		for _, method := range []func(applyStream) error{s.Diff, s.Apply} {
			err := method(&repeating{ctx: t.Context(), json: row.json, left: row.messages})
			if err == nil || !strings.Contains(err.Error(), row.want) {
				t.Errorf("%d messages: got %v, want %q", row.messages, err, row.want)
			}
			if len(s.memory.leases) > 0 {
				t.Errorf("%d messages: the call has kept its memory", row.messages)
			}
		}
	}
}

func TestCommitOutlivesItsCallerOnlyForAWhile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		caller, leave := context.WithCancel(t.Context())
		ctx, cancel := outlive(caller, commitGrace)
		defer cancel()
		time.AfterFunc(time.Hour, leave)
		began := time.Now()
		<-ctx.Done()
		if got, want := time.Since(began), time.Hour+commitGrace; got != want {
			t.Errorf("the context ended after %v, want %v", got, want)
		}
	})
}
