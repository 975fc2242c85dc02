package backups

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/task/retry"
)

// The delays after an attempt that stored no backup. The longest decides how soon a backup follows a repair.
const minRetry, maxRetry = time.Minute, 5 * time.Minute

// retries paces the attempts after a failure. No delay exceeds the interval between backups.
type retries struct{ quick, slow retry.Backoff }

func newRetries(every time.Duration) *retries {
	return &retries{
		quick: retry.Backoff{Min: min(minRetry, every), Max: min(maxRetry, every)},
		slow:  retry.Backoff{Min: min(probe.RejectionPause, every), Max: every},
	}
}

// next returns the delay after a failure. harmful says that frequent attempts could do damage.
func (r *retries) next(harmful bool) time.Duration {
	if harmful {
		return r.slow.Next()
	}
	return r.quick.Next()
}

// errMayBeStored marks a commit that failed although the backup has its name, for example because the answer of a
// bucket was lost. Nothing is pruned after such a failure, so quick retries would fill the storage.
var errMayBeStored = errors.New("the backup exists, but its storage did not confirm it")

// markIfStored adds errMayBeStored to the error of a commit, if the backup is listed.
func (s *Schedule) markIfStored(ctx context.Context, name string, err error) error {
	if ctx.Err() != nil { // the commit has timed out, and attempt waits for the result only for the grace period
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), s.grace/2)
		defer cancel()
	}

	if names, _ := s.at.list(ctx); slices.Contains(names, name) { // err already says that the storage fails
		return fmt.Errorf("%w: %w", errMayBeStored, err)
	}
	return err
}
