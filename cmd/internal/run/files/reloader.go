package files

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"sync"
	"time"

	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/workloadapi/files"
)

// reloader tells the programs of one directory that their files have changed.
type reloader struct {
	hooks    []Hook
	child    *child             // may be nil
	dirs     []*files.Directory // whose files the commands may edit
	log      *slog.Logger
	minRetry time.Duration
	wake     retry.Signal

	mu      sync.Mutex
	changes int
	last    change
	err     error // why a hook is still pending
}

func newReloader(hooks []Hook, program *child, log *slog.Logger, minRetry time.Duration) *reloader {
	return &reloader{
		hooks: hooks, child: program, log: log, minRetry: minRetry, wake: retry.NewSignal(),
		last: change{pidFiles: newPIDFiles()},
	}
}

// datePIDFiles runs regularly, so that a jump of the clock cannot come between a write and its dating.
func (r *reloader) datePIDFiles() {
	for _, h := range r.hooks {
		if h.PIDFile == "" {
			continue
		}
		if info, err := os.Stat(h.PIDFile); err == nil {
			r.last.pidFiles.writtenAt(h.PIDFile, info.ModTime())
		}
	}
}

// changed makes all reloads due, for files that have changed so long ago. It never blocks.
func (r *reloader) changed(ago time.Duration) {
	r.mu.Lock()
	r.changes++
	r.last.uptime = uptime() - ago
	r.mu.Unlock()

	r.wake.Notify()
	if r.child != nil {
		r.child.changed.Notify()
	}
}

// failing reports whether a reload has failed, and has not worked since.
func (r *reloader) failing() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.err != nil || (r.child != nil && r.child.down.Load())
}

// run runs the hooks after each change until ctx ends. It repeats one that fails until it works or the files change.
func (r *reloader) run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	if r.child != nil {
		running.Go(func() { r.child.supervise(ctx, r.dirs, r.log, r.minRetry) })
	}

	running.Go(func() {
		r.datePIDFiles()
		for retry.Sleep(ctx, r.minRetry) {
			r.datePIDFiles()
		}
	})

	var pending []Hook
	var due change
	seen := 0 // the changes that pending accounts for
	reload := task.Task{
		Name: "reload the program", ReportedBy: reportedAtReady, Log: r.log, Message: "a reload failed: trying again",
		Backoff: retry.Backoff{Min: r.minRetry, Max: retryAtMost}, Wake: r.wake,
	}
	reload.Every(ctx, task.OnWake, func(ctx context.Context) (err error) {
		r.mu.Lock()
		if r.changes != seen {
			seen, due, pending = r.changes, r.last, r.hooks
		}
		r.mu.Unlock()

		pending, err = r.runHooks(ctx, pending, &due, seen == 1)

		r.mu.Lock()
		defer r.mu.Unlock()
		r.err = err
		return err
	})
}

// runHooks runs hooks in order, and returns those that must be tried again. With first, the files are those of the
// start, and a program that does not run yet needs no signal.
//
// After a later change such a program's signal stays pending, because the program may be starting with the previous
// files, and would then use them until they expire. A command may prepare files for the hooks after it, so its end
// counts as the time of the change.
func (r *reloader) runHooks(ctx context.Context, hooks []Hook, c *change, first bool) (pending []Hook, _ error) {
	var errs []error
	for i, h := range hooks {
		end := func() {}
		if h.isCommand() {
			end = lend(r.dirs)
		}
		err := h.run(ctx, *c)
		end()
		if h.isPrecondition() && err == nil && len(pending) == 0 {
			c.uptime = uptime()
		}

		switch {
		case errors.Is(err, errStartedSince):
			r.log.Info("sent no signal, because the program has started with the new files")
		case err == nil:
			r.log.Info("reloaded the program")
		case first && h.findsNobody(err):
		case h.isPrecondition():
			return append(pending, hooks[i:]...), errors.Join(append(errs, err)...)
		default:
			pending, errs = append(pending, h), append(errs, err)
		}
	}
	return pending, errors.Join(errs...)
}

// lend calls Directory.Lend for each directory.
func lend(dirs []*files.Directory) (end func()) {
	var ends []func()
	for _, dir := range dirs {
		ends = append(ends, dir.Lend())
	}
	return func() {
		for _, end := range ends {
			end()
		}
	}
}
