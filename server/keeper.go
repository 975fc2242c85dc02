package server

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// keepAgain is the delay after a failed write.
const keepAgain = 5 * time.Second

const keepFailed = "cannot save the trusted authorities and members, so a restart would use outdated ones"

// keeper saves the authorities and members for the next start; see Disk.Keep. Only run waits for the disk, so changes
// of the state take effect meanwhile.
type keeper struct {
	keep func() error
	log  *slog.Logger
	wake retry.Signal // there may be a change to save

	unsaved atomic.Bool // a change has arrived since the last write began, or that write failed

	mu  sync.Mutex // guards what follows
	why error      // why the last try failed; nil: it did not
}

func newKeeper(keep func() error, log *slog.Logger) *keeper {
	return &keeper{keep: keep, log: log, wake: retry.NewSignal()}
}

// changed schedules a write.
func (k *keeper) changed() {
	k.unsaved.Store(true)
	k.wake.Notify()
}

// run saves changes until ctx ends, and retries failed writes. It calls written after each success.
func (k *keeper) run(ctx context.Context, written func()) error {
	task.Task{
		Name: "save the trusted authorities and members", ReportedBy: "issuing",
		Log: k.log, Level: slog.LevelError, Message: keepFailed + "; retrying",
		Backoff: retry.Backoff{Min: keepAgain, Max: keepAgain}, Wake: k.wake,
	}.Every(ctx, task.OnWake, func(context.Context) error {
		if !k.unsaved.Swap(false) {
			return nil
		}
		if err := k.write(); err != nil {
			k.unsaved.Store(true)
			return err
		}
		written()
		return nil
	})
	if k.unsaved.Load() { // a change may have arrived just before the shutdown
		if err := k.write(); err != nil {
			k.log.Error(keepFailed, "error", err)
		}
	}
	return nil
}

func (k *keeper) write() error {
	err := k.keep()
	k.mu.Lock()
	defer k.mu.Unlock()
	k.why = err
	return err
}

// troubles describes a failing write, for Degraded.
func (k *keeper) troubles() []string {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.why == nil {
		return nil
	}
	return []string{
		fmt.Sprintf("this member cannot save the trusted authorities and members, so a restart would use outdated "+
			"ones. Check the disk of data_dir. The member retries every %v, and the last error was: %v",
			keepAgain, k.why),
	}
}
