package files

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"sync/atomic"
	"syscall"
	"time"

	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/workloadapi/files"
)

// child is spiffe-helper's cmd, which may be the program itself or a command that reloads it.
type child struct {
	name   string
	args   []string
	signal syscall.Signal // 0 sends nothing

	changed retry.Signal // the files are new
	down    atomic.Bool  // the child has failed, and has not been started again
}

// supervise starts the child when the files are first written, and returns when ctx and the child have ended. A child
// that fails is started again after a backoff. One that exits with 0 has done a reload, and waits for the next change.
func (c *child) supervise(ctx context.Context, dirs []*files.Directory, log *slog.Logger, minRetry time.Duration) {
	restarts := task.Task{
		Name: "run cmd", ReportedBy: reportedAtReady, Log: log, Message: "the program in cmd failed: starting it again",
		Backoff: retry.Backoff{Min: minRetry, Max: retryAtMost}, Wake: c.changed,
	}
	for retry.SleepOrWake(ctx, task.OnWake, c.changed) {
		restarts.Run(ctx, func(ctx context.Context, healthy func()) error {
			// A server may crash right after its start, so only one that lasts resets the backoff.
			defer time.AfterFunc(retryAtMost, healthy).Stop()
			defer lend(dirs)()
			if err := c.runOnce(ctx, log); err != nil {
				c.down.Store(true)
				return err
			}
			return task.ErrFinished
		})
	}
}

// runOnce starts the child, and signals it after each change until it ends.
func (c *child) runOnce(ctx context.Context, log *slog.Logger) error {
	cmd := exec.CommandContext(ctx, c.name, c.args...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.WaitDelay = 10 * time.Second
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("starting cmd: %w", err)
	}
	c.down.Store(false)

	// Without a signal the child cannot be told of a change, so that change is left for its next start.
	if c.signal == 0 {
		return cmd.Wait()
	}

	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	for {
		select {
		case err := <-ended:
			return err
		case <-c.changed:
		}

		if err := cmd.Process.Signal(c.signal); errors.Is(err, os.ErrProcessDone) {
			c.changed.Notify() // the change is left for the next start
			return <-ended
		} else if err != nil {
			log.Warn("cannot send renew_signal to the program in cmd", "error", err)
		}
	}
}
