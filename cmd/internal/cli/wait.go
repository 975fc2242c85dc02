package cli

import (
	"context"
	"fmt"
	"io"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/errtext"
	"countersign.io/countersign/internal/text/prose"
)

// waitNotice is the time between two lines about what a command waits for.
const waitNotice = 5 * time.Second

// Wait implements the flag --wait. It calls try until that succeeds or limit has passed, and returns the last failure.
// A limit of zero means one call. Invalid input and denials end the wait at once, because time does not cure them.
func Wait(ctx context.Context, progress io.Writer, limit time.Duration, try func(context.Context) error) error {
	if limit < 0 {
		return fmt.Errorf("%w: --wait must not be negative. Give a time such as 1m", identity.ErrInvalid)
	}
	if limit == 0 {
		return try(ctx)
	}

	began := time.Now()
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	var reason error
	noticed := began
	backoff := retry.Backoff{Min: 100 * time.Millisecond, Max: time.Second}
	for {
		err := try(ctx)
		if code := ExitCode(err); code != ExitFailure && code != ExitUnavailable {
			return err
		}
		// An attempt that the limit has cut short says less than the one before it.
		if reason == nil || time.Since(began) < limit {
			reason = err
		}

		if !backoff.Wait(ctx) {
			Linef(progress, "Stopped waiting after %s", prose.Duration(time.Since(began)))
			return reason
		}
		if time.Since(noticed) >= waitNotice {
			noticed = time.Now()
			Linef(progress, "Waiting (%s of %s): %s", prose.Duration(time.Since(began)), prose.Duration(limit),
				errtext.OnePrefix(reason.Error()))
		}
	}
}
