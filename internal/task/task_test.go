package task

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/internal/task/retry"
)

var errBroken = errors.New("10.1.2.3 refused the connection")

func TestTaskStopsOnlyWhenFinished(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		results := []error{errBroken, nil, context.Canceled, errBroken, fmt.Errorf("all done: %w", ErrFinished)}
		start := time.Now()
		var starts []time.Duration
		task := Task{Backoff: retry.Backoff{Min: time.Second, Max: 4 * time.Second}}
		finished := task.Run(t.Context(), func(context.Context, func()) error {
			starts = append(starts, time.Since(start)/time.Second)
			return results[len(starts)-1]
		})
		if want := []time.Duration{0, 1, 3, 7, 11}; !finished || !slices.Equal(starts, want) {
			t.Errorf("finished = %t after starts at the seconds %d, want true after %d", finished, starts, want)
		}
	})
}

func TestRepeatWaitsAsTheStepSays(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		results := []error{errBroken, errBroken, nil, errBroken, RetryAfter(30*time.Second, errBroken), ErrFinished}
		start := time.Now()
		var starts []time.Duration
		Task{}.Every(t.Context(), 100*time.Second, func(context.Context) error {
			starts = append(starts, time.Since(start)/time.Second)
			return results[len(starts)-1]
		})
		if want := []time.Duration{0, 1, 3, 103, 104, 134}; !slices.Equal(starts, want) {
			t.Errorf("the steps began at the seconds %d, want %d", starts, want)
		}
	})
}

func TestJitterSpreadsTheAttempts(t *testing.T) {
	s := newState(Task{Backoff: retry.Backoff{Min: time.Minute, Max: time.Minute}, Jitter: true})
	delays := make([]time.Duration, 20)
	for i := range delays {
		delays[i] = s.failed(errBroken)
	}
	least, most := slices.Min(delays), slices.Max(delays)
	if least < 30*time.Second || most > time.Minute || least == most {
		t.Errorf("the delays range from %v to %v, want different ones between 30s and 1m", least, most)
	}
}

func TestWakeEndsEveryWait(t *testing.T) {
	for _, result := range []error{nil, errBroken} {
		synctest.Test(t, func(t *testing.T) {
			wake := retry.NewSignal()
			var steps atomic.Int32
			go Task{Wake: wake}.Every(t.Context(), OnWake, func(context.Context) error {
				steps.Add(1)
				return result
			})
			synctest.Wait()
			wake.Notify()
			synctest.Wait()
			if got := steps.Load(); got != 2 {
				t.Errorf("a step that returns %v ran %d times, want 2", result, got)
			}
		})
	}
}

func TestRetryReportsWhetherItSucceeded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		if !(Task{}).Retry(ctx, func(context.Context) error { return nil }) {
			t.Error("Retry = false after a success, want true")
		}
		if (Task{}).Retry(ctx, func(context.Context) error { return errBroken }) {
			t.Error("Retry = true although every attempt failed, want false")
		}
	})
}

func TestLogHasEachErrorOnceAndNoShutdown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		results := []error{errBroken, errBroken, errors.New("disk full"), nil, errBroken}
		task := Task{Name: "sweep", Log: slog.New(slog.NewTextHandler(&out, nil)), Message: "cannot sweep"}
		task.Every(ctx, time.Second, func(context.Context) error {
			if len(results) == 0 {
				cancel()
				return ctx.Err()
			}
			err := results[0]
			results = results[1:]
			return err
		})
		var got []string
		for line := range strings.Lines(out.String()) {
			_, rest, _ := strings.Cut(strings.TrimSpace(line), " ")
			got = append(got, rest)
		}
		want := []string{
			`level=WARN msg="cannot sweep" task=sweep error="10.1.2.3 refused the connection"`,
			`level=WARN msg="cannot sweep" task=sweep error="disk full"`,
			`level=INFO msg="a background task has recovered" task=sweep`,
			`level=WARN msg="cannot sweep" task=sweep error="10.1.2.3 refused the connection"`,
		}
		if !slices.Equal(got, want) {
			t.Errorf("log = %q, want %q", got, want)
		}
	})
}

func TestErrorThatKeepsChangingDoesNotFloodTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute+5*time.Second)
		defer cancel()
		task := Task{Log: slog.New(slog.NewTextHandler(&out, nil)), Backoff: retry.Backoff{Max: time.Second}}
		task.Retry(ctx, func(context.Context) error { return fmt.Errorf("cannot write file %d", time.Now().Unix()) })
		if got := strings.Count(out.String(), "\n"); got != 30 {
			t.Errorf("the log has %d lines after two minutes, want 20 at once and then one in ten seconds", got)
		}
	})
}

func TestFailureIsReportedOnlyWhileItLasts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s Supervisor
		var repaired atomic.Bool
		ctx, cancel := context.WithCancel(s.Context(t.Context()))
		defer cancel()
		go Task{Name: "sweep", Subject: "west"}.Every(ctx, time.Second, func(context.Context) error {
			if repaired.Load() {
				return nil
			}
			return errBroken
		})
		expect := func(after time.Duration, when string, want ...Failure) {
			t.Helper()
			time.Sleep(after)
			synctest.Wait()
			if got := s.Failing(); !slices.Equal(got, want) {
				t.Fatalf("failing tasks %s = %+v, want %+v", when, got, want)
			}
		}
		failure := Failure{Name: "sweep", Subject: "west", For: ReportAfter, Error: errBroken.Error(), Cause: errBroken}
		expect(ReportAfter-time.Second, "during a short failure")
		expect(time.Second, "during a long failure", failure)
		repaired.Store(true)
		expect(time.Minute, "after the repair")
		repaired.Store(false)
		expect(time.Second+ReportAfter, "during the next failure", failure)
		cancel()
		expect(0, "after the context has ended")
	})
}

// A stream that hangs after a failure has achieved nothing, so running for long does not count as a recovery.
func TestBlockedAttemptDoesNotHideAFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s Supervisor
		attempts := 0
		answer := make(chan struct{})
		go Task{Name: "follow"}.Run(s.Context(t.Context()), func(ctx context.Context, healthy func()) error {
			attempts++
			if attempts == 1 {
				return errBroken
			}
			<-answer
			healthy()
			<-ctx.Done()
			return nil
		})
		time.Sleep(time.Hour)
		if got := s.Failing(); len(got) != 1 {
			t.Errorf("failing tasks before the first answer = %+v, want one", got)
		}
		close(answer)
		synctest.Wait()
		if got := s.Failing(); len(got) != 0 {
			t.Errorf("failing tasks after the first answer = %+v, want none", got)
		}
	})
}

func TestNotesShowOnlyConstantNames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s Supervisor
		for _, task := range []Task{
			{Name: "renew a volume", Subject: "pod shop/till"},
			{Name: "renew a volume", Subject: "pod shop/web"},
			{Name: "save the state", ReportedBy: "the note on the state directory"},
		} {
			go task.Retry(s.Context(t.Context()), func(context.Context) error { return errBroken })
		}
		time.Sleep(ReportAfter)
		want := []string{`the background task "renew a volume" keeps failing; the log has the error`}
		if got := s.Notes(); !slices.Equal(got, want) {
			t.Errorf("notes = %q, want %q", got, want)
		}
		if got := s.Failing(); len(got) != 3 {
			t.Errorf("failing tasks = %+v, want all three, because the metric counts them", got)
		}
	})
}

func TestReportedMarksOnlyItsOwnFailure(t *testing.T) {
	plain := errors.New("disk full")
	marked := Reported("migration", errors.New("no answer"))
	for _, row := range []struct {
		name string
		err  error
		want string
	}{
		{"marked", marked, "migration"},
		{"wrapped", RetryAfter(time.Second, fmt.Errorf("polling: %w", marked)), "migration"},
		{"joined with another", errors.Join(marked, plain), ""},
		{"joined with nothing", errors.Join(nil, marked), "migration"},
		{"joined with a wait", errors.Join(Expected(plain), marked), "migration"},
		{"a wait joined with another", errors.Join(plain, Expected(plain)), ""},
		{"not marked", plain, ""},
	} {
		synctest.Test(t, func(t *testing.T) {
			var s Supervisor
			next := marked // an earlier failure must not leave its mark behind
			go Task{Name: "poll"}.Retry(s.Context(t.Context()), func(context.Context) error {
				err := next
				next = row.err
				return err
			})
			time.Sleep(ReportAfter + time.Second)
			if got := s.Failing(); len(got) != 1 || got[0].ReportedBy != row.want {
				t.Errorf("%s: failing = %+v, want one failure that is reported by %q", row.name, got, row.want)
			}
		})
	}
}

func TestExpectedWaitIsNoFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s Supervisor
		waitEnds := time.Now().Add(time.Hour)
		go Task{Name: "poll"}.Retry(s.Context(t.Context()), func(context.Context) error {
			if time.Now().Before(waitEnds) {
				return errors.Join(Reported("rotation", fmt.Errorf("polling: %w", Expected(errBroken))))
			}
			return errBroken
		})
		for _, step := range []struct {
			after time.Duration
			want  int
		}{{30 * time.Minute, 0}, {32 * time.Minute, 0}, {ReportAfter, 1}} {
			time.Sleep(step.after)
			if got := s.Failing(); len(got) != step.want {
				t.Errorf("%v after the end of the wait, failing = %+v, want %d", time.Since(waitEnds), got, step.want)
			}
		}
	})
}

func TestQuietTaskWarnsOnceItIsReported(t *testing.T) {
	for _, row := range []struct {
		failsFor   time.Duration
		reportedBy string
		want       int
	}{{time.Hour, "", 1}, {time.Minute, "", 0}, {time.Hour, "seal", 0}} {
		synctest.Test(t, func(t *testing.T) {
			var out bytes.Buffer
			repaired := time.Now().Add(row.failsFor)
			Task{
				ReportedBy: row.reportedBy, Log: slog.New(slog.NewTextHandler(&out, nil)), Level: slog.LevelDebug,
			}.Retry(t.Context(), func(context.Context) error {
				if time.Now().Before(repaired) {
					return errBroken
				}
				return nil
			})
			log := out.String()
			if strings.Count(log, errBroken.Error()) != row.want || strings.Count(log, "has recovered") != row.want {
				t.Errorf("%+v: the log is %q, want the error and the recovery %d times", row, log, row.want)
			}
		})
	}
}
