// Package reload tells a program to read its files again, for countersign-agent watch.
package reload

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	runfiles "countersign.io/countersign/cmd/internal/run/files"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

const (
	// runTime bounds the command that is run after a change.
	runTime = time.Minute
	// PollInterval is how often files are polled and a failed signal is retried. Polling is needed because a sandbox
	// gets no events for changes made outside it.
	PollInterval = time.Second
)

// Reloader makes a program reread its files, by a command, a signal or both.
type Reloader struct {
	Run     string // a shell command
	Signal  string // such as HUP
	PIDFile string
	ErrOut  io.Writer
	Every   time.Duration

	number syscall.Signal
	mu     sync.Mutex
	stop   context.CancelFunc // cancels the retries of the last signal
}

// Check validates the flags. with reports whether there are files that could change.
func (r *Reloader) Check(with bool) error {
	switch {
	case !with && (r.Run != "" || r.Signal != "" || r.PIDFile != ""):
		return fmt.Errorf("%w: --run and --signal require --write or --files", identity.ErrInvalid)
	case (r.Signal == "") != (r.PIDFile == ""):
		return fmt.Errorf("%w: --signal and --pid-file must be used together", identity.ErrInvalid)
	case r.Signal == "":
		return nil
	}
	if r.number = runfiles.SignalNumber(r.Signal); r.number == 0 {
		return fmt.Errorf("%w: --signal %q must be a signal name such as HUP or USR1", identity.ErrInvalid, r.Signal)
	}
	return nil
}

func (r *Reloader) logf(format string, args ...any) {
	printLine(r.ErrOut, fmt.Sprintf(format, args...))
}

func printLine(w io.Writer, text string) {
	fmt.Fprintf(w, "%s  %s\n", time.Now().Format("15:04:05.000"), identity.Printable(text))
}

// Changed triggers the reload after the files have changed. first marks the files found or written at startup: then the
// program need not run yet, because it reads them when it starts.
func (r *Reloader) Changed(ctx context.Context, first bool) {
	if r.Run != "" {
		hook := runfiles.Hook{Command: []string{"/bin/sh", "-c", r.Run}, Timeout: runTime}
		if err := hook.RunCommand(ctx, r.ErrOut); err != nil && ctx.Err() == nil {
			r.logf("running %q: %v", r.Run, err)
		}
	}
	if r.number == 0 {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.stop != nil {
		r.stop()
	}
	r.stop = nil
	err := r.sendSignal()
	if err == nil || first && errors.Is(err, fs.ErrNotExist) {
		return
	}
	r.logf("%v (trying again)", err)
	// The program may be starting with the previous files. Without the signal it would use them until they expire.
	ctx, r.stop = context.WithCancel(ctx)
	go r.retrySignal(ctx)
}

func (r *Reloader) retrySignal(ctx context.Context) {
	for retry.Sleep(ctx, r.Every) {
		if r.sendSignal() == nil {
			r.logf("sent %s", r.Signal)
			return
		}
	}
}

func (r *Reloader) sendSignal() error {
	return (&runfiles.Hook{Signal: r.Signal, PIDFile: r.PIDFile}).SendSignal()
}

// Follow polls a folder that another process maintains, such as the CSI driver. All files change together with the link
// ..data.
func (r *Reloader) Follow(ctx context.Context, dir string, out io.Writer) error {
	link := filepath.Join(dir, "..data")
	last, err := os.Readlink(link)
	if err != nil {
		return fmt.Errorf("%w: cannot watch --files %s, because the directory has no \"..data\" symlink (%v). Give a "+
			"directory that the CSI driver or --write maintains",
			identity.ErrInvalid, dir, err)
	}
	r.Changed(ctx, true)
	t := time.NewTicker(r.Every)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-t.C:
		}
		if now, err := os.Readlink(link); err == nil && now != last {
			last = now
			printLine(out, dir+" has new files")
			r.Changed(ctx, false)
		}
	}
}
