package files

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/workloadapi/files"
)

// runTimeout bounds the command of --run.
const runTimeout = time.Minute

// Watch holds the flags with which countersign-agent watch reloads a program: by a command, a signal or both.
type Watch struct {
	ID      string // the SPIFFE ID that Write keeps; empty: the default identity
	Run     string // a shell command
	Signal  string // such as HUP
	PIDFile string
	Output  io.Writer // of the command
	Log     *slog.Logger
}

// Check validates the flags. withFiles says whether there are files that could change.
func (w *Watch) Check(withFiles bool) error {
	switch {
	case !withFiles && (w.Run != "" || w.Signal != "" || w.PIDFile != ""):
		return fmt.Errorf("%w: --run and --signal require --write or --files", identity.ErrInvalid)
	case (w.Signal == "") != (w.PIDFile == ""):
		return fmt.Errorf("%w: --signal and --pid-file must be used together", identity.ErrInvalid)
	case w.Signal != "" && signalNumber(w.Signal) == 0:
		return fmt.Errorf("%w: --signal %q must be a signal name such as HUP or USR1", identity.ErrInvalid, w.Signal)
	}
	return nil
}

func (w *Watch) hooks() (hooks []Hook) {
	if w.Run != "" {
		hooks = append(hooks, Hook{
			Command: []string{"/bin/sh", "-c", w.Run}, Timeout: runTimeout, output: w.Output, independent: true,
		})
	}
	if w.Signal != "" {
		hooks = append(hooks, Hook{Signal: w.Signal, PIDFile: w.PIDFile})
	}
	return hooks
}

// Write keeps the Standard files of one identity in dir, until ctx ends. It passes each answer of the Workload
// API to written, once the files agree with it.
func (w *Watch) Write(ctx context.Context, client Client, dir string, written func(*workloadapi.X509Context)) error {
	return Run(ctx, w.config(dir, written), client, nil, nil, w.Log)
}

func (w *Watch) config(dir string, written func(*workloadapi.X509Context)) *Config {
	only := folder{Path: dir, Identity: w.ID, Reload: w.hooks(), standard: true, written: written}
	return &Config{Folders: []folder{only}}
}

// Follow reloads the program whenever another process, such as the CSI driver, has changed the files in dir. All files
// change together with the link ..data. It polls, because a sandbox gets no events for changes made outside it.
func (w *Watch) Follow(ctx context.Context, dir string, changed func()) error {
	return w.follow(ctx, dir, files.CheckInterval, changed)
}

func (w *Watch) follow(ctx context.Context, dir string, interval time.Duration, changed func()) error {
	link := filepath.Join(dir, files.DataLink)
	last, err := os.Readlink(link)
	if err != nil {
		return fmt.Errorf("%w: cannot watch --files %s, because the directory has no \"..data\" symlink (%v). Give a "+
			"directory that the CSI driver or --write maintains", identity.ErrInvalid, dir, err)
	}

	reloads := newReloader(w.hooks(), nil, w.Log, interval)
	reloads.changed(0)
	var running sync.WaitGroup
	defer running.Wait()
	running.Go(func() { reloads.run(ctx) })

	for retry.Sleep(ctx, interval) {
		if now, err := os.Readlink(link); err == nil && now != last {
			last = now
			changed()
			reloads.changed(ageOf(link, interval))
		}
	}
	return nil
}

// ageOf returns how long ago a link was renamed into place. It errs on the young side, because a program that seems to
// have started after a change gets no signal. The limit guards against a file system with another clock.
func ageOf(link string, limit time.Duration) time.Duration {
	var stat unix.Stat_t
	if unix.Lstat(link, &stat) != nil || stat.Ctim.Nsec == 0 { // whole seconds are too coarse
		return 0
	}
	const tick = 10 * time.Millisecond
	return min(max(time.Since(time.Unix(stat.Ctim.Unix()))-tick, 0), limit)
}
