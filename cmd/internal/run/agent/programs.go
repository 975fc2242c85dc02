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
	tick := time.NewTicker(saveProgramsEvery)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			f.save()
			return nil
		case <-tick.C:
			f.save()
		}
	}
}

func (f *programsFile) save() {
	data, err := f.of.Programs()
	if err == nil && !bytes.Equal(data, f.last) {
		err = durable.WriteFile(f.path, data, 0o600)
	}
	if err != nil {
		f.log.Warn("cannot save the list of the workloads' programs for the next restart: trying again",
			"path", f.path, "error", err)
		return
	}
	f.last = data
}
