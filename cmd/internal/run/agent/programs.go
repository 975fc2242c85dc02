package agent

import (
	"bytes"
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"path/filepath"
	"time"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

const (
	saveProgramsEvery = time.Minute
	maxProgramsFile   = 16 << 20
)

// programsFile stores the executables of attested processes beside the SVIDs, so that they survive a restart of the
// agent. See attestor.Programs.
type programsFile struct {
	path string // empty: nothing is kept
	of   *attestor.Attestor
	log  *slog.Logger
	last []byte // as written
}

// openPrograms loads the file of the previous agent process. It never fails: without the file, workloads are simply
// attested again.
func openPrograms(stateDir string, of *attestor.Attestor, log *slog.Logger) *programsFile {
	f := &programsFile{of: of, log: log}
	if stateDir == "" {
		return f
	}
	f.path = filepath.Join(stateDir, "programs.json")
	data, err := durable.ReadPrivateFile(f.path, maxProgramsFile)
	if err == nil {
		err = of.Restore(data)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		log.Warn(
			"cannot read the saved list of the workloads' programs: a process whose program file was replaced since "+
				"gets no unix:path selector",
			"path", f.path, "error", err)
	}
	return f
}

// run saves changes every minute and at shutdown.
func (f *programsFile) run(ctx context.Context) error {
	if f.path == "" {
		return nil
	}
	const failed = "cannot save the list of the workloads' programs for the next restart"
	log := f.log.With("path", f.path)
	// The first write waits, because there is nothing new to save at the start.
	retry.Sleep(ctx, saveProgramsEvery)
	task.Task{
		Name: "save the list of the workloads' programs", Log: log, Message: failed + ": trying again",
		Backoff: retry.Backoff{Min: saveProgramsEvery, Max: saveProgramsEvery},
	}.Every(ctx, saveProgramsEvery, func(context.Context) error { return f.save() })
	if err := f.save(); err != nil {
		log.Warn(failed, "error", err)
	}
	return nil
}

func (f *programsFile) save() error {
	data, err := f.of.Programs()
	if err != nil || bytes.Equal(data, f.last) {
		return err
	}
	if err := durable.WriteFile(f.path, data, 0o600); err != nil {
		return err
	}
	f.last = data
	return nil
}
