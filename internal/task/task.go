// Package task runs background work, retries it when it fails, and makes a lasting failure visible.
//
// A Task runs until its context ends. It may stop earlier only by returning ErrFinished, so no work disappears
// because of an error or a forgotten branch. The Supervisor of the context knows which tasks keep failing, and the
// process reports those in countersign check, at /ready and in a metric. The author of a task writes none of that:
//
//	sweep := task.Task{Name: "remove expired records", Log: log, Message: "cannot remove expired records"}
//	sweep.Every(ctx, time.Minute, store.Sweep)
//
// Work whose failure must stop the process is not a task. It returns its error to the process's errgroup.
package task

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"math"
	"time"

	"countersign.io/countersign/internal/task/retry"
)

// ErrFinished is what a task returns when it has nothing left to do. It is not a failure.
var ErrFinished = errors.New("the task is finished")

var errStopped = errors.New("the task stopped before it was finished")

// OnWake is the interval of a task that has no timer, and runs again only when Task.Wake receives.
const OnWake = time.Duration(math.MaxInt64)

// Task describes a piece of background work. Its methods block until the work is finished or the context ends.
type Task struct {
	// Name says what the task does, such as "remove expired records". Unauthenticated ports show it, so it must be a
	// constant.
	Name string
	// Subject tells tasks with the same name apart, such as "Kubernetes cluster west". Only admins see it.
	Subject string
	// ReportedBy is set if every failure of the task is already reported in a more specific way, so that nothing is
	// reported twice. It is the name of a check on a member, and describes the note at /ready elsewhere.
	ReportedBy string

	// Log gets Message with the error when the task begins to fail, and again when the error changes. An error that
	// keeps changing is logged less often.
	Log     *slog.Logger
	Message string
	Level   slog.Leveler // of Message; the default is a warning, as is the least once the failure is reported

	// Backoff spaces out the attempts after a failure. The default grows from one second to one minute.
	Backoff retry.Backoff
	// Jitter shortens each of those delays by up to a half, so that the processes of a fleet do not retry together.
	Jitter bool
	// Wake, if set, ends the wait for the next attempt or the next interval early.
	Wake <-chan struct{}
}

// Run is for work that blocks while all is well, such as following a stream. It starts run again whenever that
// returns anything but ErrFinished, even nil.
//
// After a failure, the task counts as failing until run calls healthy, which also resets the backoff. So run should
// call it when it has achieved something, and not merely when it has connected. Any goroutine may call it.
//
// Run reports whether the task finished, as opposed to ctx having ended.
func (t Task) Run(ctx context.Context, run func(ctx context.Context, healthy func()) error) (finished bool) {
	s := newState(t)
	defer supervise(ctx, s)()
	for ctx.Err() == nil {
		err := cmp.Or(run(ctx, s.healthy), errStopped)
		if errors.Is(err, ErrFinished) {
			s.healthy()
			return true
		}
		if ctx.Err() != nil || !retry.SleepOrWake(ctx, s.failed(err), t.Wake) {
			break
		}
	}
	return false
}

// Repeat calls step at once, and again after the interval that step returns. After an error, the backoff takes the
// place of that interval.
func (t Task) Repeat(ctx context.Context, step func(context.Context) (next time.Duration, err error)) {
	t.Run(ctx, func(ctx context.Context, healthy func()) error {
		for {
			next, err := step(ctx)
			if err != nil {
				return err
			}
			healthy()
			if !retry.SleepOrWake(ctx, next, t.Wake) || ctx.Err() != nil {
				return ctx.Err()
			}
		}
	})
}

// Every is Repeat with a constant interval.
func (t Task) Every(ctx context.Context, interval time.Duration, step func(context.Context) error) {
	t.Repeat(ctx, func(ctx context.Context) (time.Duration, error) { return interval, step(ctx) })
}

// Retry calls step until it succeeds once. It returns false if ctx ends first.
func (t Task) Retry(ctx context.Context, step func(context.Context) error) bool {
	return t.Run(ctx, func(ctx context.Context, _ func()) error { return cmp.Or(step(ctx), ErrFinished) })
}

// RetryAfter marks a failure whose next attempt is due after the given delay, whatever the backoff says. It returns
// nil if err is nil.
func RetryAfter(delay time.Duration, err error) error {
	if err == nil {
		return nil
	}
	return &delayedError{error: err, delay: delay}
}

type delayedError struct {
	error
	delay time.Duration
}

func (e *delayedError) Unwrap() error { return e.error }

// Reported is Task.ReportedBy for a single failure. It is for a task of which a check reports only some failures, such
// as an unreachable peer but not a failed write. It returns nil if err is nil.
//
// The mark survives wrapping. It survives errors.Join only if every joined error has a mark, because the others may be
// reported nowhere.
func Reported(by string, err error) error {
	if err == nil {
		return nil
	}
	return &markedError{error: err, by: by}
}

// Expected marks an error that stands for a deliberate wait, which ends by itself. A task that returns it is logged and
// retried as usual, but does not count as failing. It is for shared code whose other callers need the error. The mark
// survives as that of Reported does.
func Expected(err error) error {
	if err == nil {
		return nil
	}
	return &markedError{error: err, expected: true}
}

type markedError struct {
	error
	by       string
	expected bool
}

func (e *markedError) Unwrap() error { return e.error }

// marks returns what Reported and Expected have marked err with.
func marks(err error) (reportedBy string, expected bool) {
	switch err := err.(type) { //nolint:errorlint // errors.As would be content with one of several joined errors
	case *markedError:
		reportedBy, expected = marks(err.error)
		return cmp.Or(err.by, reportedBy), err.expected || expected
	case interface{ Unwrap() error }:
		return marks(err.Unwrap())
	case interface{ Unwrap() []error }:
		for i, part := range err.Unwrap() {
			by, waits := marks(part)
			if by == "" && !waits {
				return "", false
			}
			reportedBy, expected = cmp.Or(reportedBy, by), waits && (expected || i == 0)
		}
	}
	return reportedBy, expected
}
