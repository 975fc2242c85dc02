package control

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// fakeVerifier answers CheckNotMoved as the test says.
type fakeVerifier struct {
	changes retry.Broadcast
	checks  atomic.Int32

	mu     sync.Mutex
	answer error
}

func (v *fakeVerifier) CheckNotMoved(context.Context, string) error {
	v.checks.Add(1)
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.answer
}

func (v *fakeVerifier) ClustersChanged() <-chan struct{} { return v.changes.Changed() }

func (v *fakeVerifier) set(answer error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.answer = answer
}

func TestLogSaysWhyTheControllerWaits(t *testing.T) {
	const waits = "no custom resources are applied until this check passes: "
	down := errors.New("the API server is down")
	for name, c := range map[string]struct {
		first, then error
		want        string
	}{
		"the first check fails": {down, down, `error="` + waits + "the API server is down"},
		"a later check fails":   {nil, down, `error="the API server is down`},
		"a clone is joined":     {nil, kube.ErrMoved, "in a joined cluster. If the joined cluster is only a clone"},
	} {
		t.Run(name, func(t *testing.T) {
			var log strings.Builder
			synctest.Test(t, func(t *testing.T) {
				verifier := &fakeVerifier{answer: c.first}
				cfg := Config{Faults: &Faults{}, Log: slog.New(slog.NewTextHandler(&log, nil)), Verifier: verifier}
				go cfg.supervise(t.Context(), "watching", func(ctx context.Context, report func(string, error)) error {
					return cfg.runUnlessMoved(ctx, report, func(ctx context.Context) error {
						<-ctx.Done()
						return nil
					})
				})
				synctest.Wait()

				verifier.set(c.then)
				verifier.changes.Notify()
				synctest.Wait()
			})

			if !strings.Contains(log.String(), c.want) {
				t.Errorf("got the log %q, want %q", log.String(), c.want)
			}
		})
	}
}

func TestControllerRunsOnlyInItsOwnCluster(t *testing.T) {
	var (
		down  = fmt.Errorf("%w: the API server is down", identity.ErrUnavailable)
		moved = fmt.Errorf("%w: %w", identity.ErrUnavailable, kube.ErrMoved)
	)
	type step struct {
		answer  error
		change  bool // of the registrations, which must take effect at once; otherwise time passes
		running bool
		starts  int32
		fault   string
	}
	for name, steps := range map[string][]step{
		"it waits for the first check": {{down, false, false, 0, "is down"}, {nil, false, true, 1, ""}},
		"a registration ends the wait": {{down, false, false, 0, "is down"}, {nil, true, true, 1, ""}},
		"it does not start after a move": {
			{moved, false, false, 0, "joined cluster"}, {down, false, false, 0, "is down"}, {nil, false, true, 1, ""},
		},
		"a failed check does not stop it": {
			{nil, false, true, 1, ""}, {down, true, true, 1, "is down"}, {down, false, true, 1, "is down"},
			{nil, false, true, 1, ""},
		},
		"a move stops it": {
			{nil, false, true, 1, ""}, {moved, true, false, 1, "joined cluster"}, {nil, false, true, 2, ""},
		},
		"a retry finds the move": {
			{nil, false, true, 1, ""}, {down, true, true, 1, "is down"}, {moved, false, false, 1, "joined cluster"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				verifier := &fakeVerifier{answer: steps[0].answer}
				c := Config{Faults: &Faults{}, Log: slog.New(slog.DiscardHandler), Verifier: verifier}
				var starts, running atomic.Int32
				go c.supervise(t.Context(), "watching", func(ctx context.Context, report func(string, error)) error {
					return c.runUnlessMoved(ctx, report, func(ctx context.Context) error {
						starts.Add(1)
						running.Add(1)
						defer running.Add(-1)
						report("", nil)
						<-ctx.Done()
						return nil
					})
				})

				for i, s := range steps {
					verifier.set(s.answer)
					if s.change {
						verifier.changes.Notify()
					} else {
						time.Sleep(3 * maxRetry)
					}
					synctest.Wait()

					faults := strings.Join(c.Faults.List(), "\n")
					if (running.Load() == 1) != s.running || starts.Load() != s.starts ||
						!strings.Contains(faults, s.fault) || (s.fault == "" && faults != "") {
						t.Errorf("step %d: %d running after %d starts, with the faults %q; want %+v",
							i+1, running.Load(), starts.Load(), faults, s)
					}
				}

				before := verifier.checks.Load()
				time.Sleep(time.Hour)
				if more := verifier.checks.Load() - before; steps[len(steps)-1].running && more > 0 {
					t.Errorf("got %d checks while nothing changed, want none", more)
				}
			})
		})
	}
}
