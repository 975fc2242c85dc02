package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/retry"
)

const (
	// runTime bounds the command that is run after a change.
	runTime = time.Minute
	// pollInterval is how often files are polled and a failed signal is retried. Polling is needed because a sandbox
	// gets no events for changes made outside it.
	pollInterval = time.Second
)

// reload makes a program reread its files, by a command, a signal or both.
type reload struct {
	run     string
	signal  string
	pidFile string
	errOut  io.Writer
	every   time.Duration

	number syscall.Signal
	mu     sync.Mutex
	stop   context.CancelFunc // cancels the retries of the last signal
}

// parseFlags validates the flags. with reports whether there are files that could change.
func (r *reload) parseFlags(with bool) error {
	switch {
	case !with && (r.run != "" || r.signal != "" || r.pidFile != ""):
		return fmt.Errorf("%w: --run and --signal go with --write or --files", identity.ErrInvalid)
	case (r.signal == "") != (r.pidFile == ""):
		return fmt.Errorf("%w: --signal and --pid-file go together", identity.ErrInvalid)
	case r.signal == "":
		return nil
	}
	if r.number = unix.SignalNum("SIG" + strings.TrimPrefix(strings.ToUpper(r.signal), "SIG")); r.number == 0 {
		return fmt.Errorf("%w: --signal %q: want a name such as HUP or USR1", identity.ErrInvalid, r.signal)
	}
	return nil
}

func (r *reload) logf(format string, args ...any) {
	fmt.Fprintf(r.errOut, "%s  %s\n", time.Now().Format("15:04:05.000"), fmt.Sprintf(format, args...))
}

// changed triggers the reload after the files have changed. first marks the files found or written at startup: then the
// program need not run yet, because it reads them when it starts.
func (r *reload) changed(ctx context.Context, first bool) {
	if r.run != "" {
		rctx, cancel := context.WithTimeout(ctx, runTime)
		defer cancel()
		cmd := exec.CommandContext(rctx, "/bin/sh", "-c", r.run)
		cmd.Stdout, cmd.Stderr = r.errOut, r.errOut
		if err := cmd.Run(); err != nil && ctx.Err() == nil {
			r.logf("running %q: %v", r.run, err)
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

func (r *reload) retrySignal(ctx context.Context) {
	for retry.Sleep(ctx, r.every) {
		if r.sendSignal() == nil {
			r.logf("sent %s", r.signal)
			return
		}
	}
}

// sendSignal sends the signal to the one process that the file names: never to a group, to all, or to this one.
func (r *reload) sendSignal() error {
	raw, err := os.ReadFile(r.pidFile)
	if err != nil {
		return fmt.Errorf("sending %s: %w", r.signal, err)
	}
	pid, err := strconv.Atoi(strings.TrimSpace(string(raw)))
	switch {
	case err != nil || pid <= 0:
		return fmt.Errorf("sending %s: %s does not hold the number of a process", r.signal, r.pidFile)
	case pid == os.Getpid():
		return fmt.Errorf("sending %s: %s names process %d, which is this one: containers of a pod know each other's "+
			"processes with shareProcessNamespace: true", r.signal, r.pidFile, pid)
	}
	switch err := syscall.Kill(pid, r.number); {
	case errors.Is(err, syscall.ESRCH):
		return fmt.Errorf("sending %s: there is no process %d, which %s names", r.signal, pid, r.pidFile)
	case errors.Is(err, syscall.EPERM):
		return fmt.Errorf("sending %s to process %d: it is another user's: run both as the same one", r.signal, pid)
	case err != nil:
		return fmt.Errorf("sending %s to process %d: %w", r.signal, pid, err)
	}
	return nil
}

// follow polls a folder that another process maintains, such as the CSI driver. All files change together with the link
// ..data.
func (r *reload) follow(ctx context.Context, dir string, out io.Writer) error {
	link := filepath.Join(dir, "..data")
	last, err := os.Readlink(link)
	if err != nil {
		return fmt.Errorf("%w: --files %s: it has no link ..data, so nobody keeps files there that change together: %v",
			identity.ErrInvalid, dir, err)
	}
	r.changed(ctx, true)
	t := time.NewTicker(r.every)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-t.C:
		}
		if now, err := os.Readlink(link); err == nil && now != last {
			last = now
			fmt.Fprintf(out, "%s  %s has new files\n", time.Now().Format("15:04:05.000"), dir)
			r.changed(ctx, false)
		}
	}
}
