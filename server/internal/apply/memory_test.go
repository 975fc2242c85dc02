package apply

import (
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

// stall starts a call that takes memory, and then ignores its context until the test ends.
func stall(t *testing.T, b *budget, read bool, size int64) <-chan error {
	result, end := make(chan error, 1), make(chan struct{})
	t.Cleanup(func() { close(end) })
	call := func(l *lease) error {
		if err := l.grow(size - callCost); err != nil {
			return err
		}
		<-end
		return nil
	}
	go func() {
		if read {
			result <- b.read(t.Context(), func(_ context.Context, l *lease) error { return call(l) })
		} else {
			result <- b.write(call)
		}
	}()
	synctest.Wait()
	return result
}

func TestCallsShareTheBudget(t *testing.T) {
	type call struct {
		read bool
		mib  int64
		want error // nil: it holds its memory in the end
	}
	const read, write = true, false
	for name, calls := range map[string][]call{
		"reads share a limit":               {{read, 300, nil}, {read, 200, errBusy}, {read, 100, nil}},
		"applies share a limit":             {{write, 300, nil}, {write, 200, errBusy}, {write, 100, nil}},
		"a read cannot take the reserve":    {{read, 480, nil}, {read, 3, errBusy}, {write, 8, nil}},
		"nor can a large apply":             {{write, 480, nil}, {write, 20, errBusy}, {write, 8, nil}},
		"a read does not evict an apply":    {{write, 400, nil}, {read, 100, errBusy}},
		"an apply evicts only what it must": {{read, 50, nil}, {read, 400, errEvicted}, {write, 400, nil}},
		"an apply evicts several reads":     {{read, 200, errEvicted}, {read, 200, errEvicted}, {write, 450, nil}},
		"a call that can never fit":         {{read, 100, nil}, {write, 500, identity.ErrInvalid}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b := chartBudget()
				var results []<-chan error
				for _, c := range calls {
					results = append(results, stall(t, b, c.read, c.mib*mib))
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

func TestBacklogIsBoundedWithoutAMemoryLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBudget(math.MaxInt64)
		for _, size := range []int64{2000 * mib, maxBacklog} {
			if result := stall(t, b, true, size); len(result) > 0 {
				t.Fatalf("a read of %d bytes failed: %v", size, <-result)
			}
		}
		if err := <-stall(t, b, true, 10*mib); !errors.Is(err, errBusy) {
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
