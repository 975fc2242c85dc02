package disk

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/durable/freepages"
)

// purgeFile is empty. It exists while the log or a snapshot may hold data that the state machine has erased.
const purgeFile = "purge"

// PurgeDue reports whether SetPurgeDue was last called with true, also before a restart.
func (f *Folder) PurgeDue() bool {
	_, err := os.Lstat(filepath.Join(f.dir, purgeFile))
	return !errors.Is(err, fs.ErrNotExist)
}

// SetPurgeDue writes or removes the note. A removal that a crash undoes only costs another purge.
func (f *Folder) SetPurgeDue(due bool) error {
	path := filepath.Join(f.dir, purgeFile)
	if due {
		return durable.WriteFile(path, nil, 0o600)
	}
	return os.RemoveAll(path)
}

// RemoveBefore removes the snapshots that end before an index, also damaged ones.
func (s *Snapshots) RemoveBefore(index uint64) error {
	all, err := os.ReadDir(s.path)
	if err != nil {
		return err
	}
	for _, e := range all {
		if at, ours := s.indexOf(strings.TrimSuffix(e.Name(), ".tmp")); !ours || at >= index {
			continue
		}
		if err := s.remove(e.Name()); err != nil {
			return err
		}
	}
	return durable.SyncDir(s.path)
}

// Wipe overwrites what deleted entries have left in the files. It touches only what the next write could take, so
// a crash during it leaves no more than a crash during that write.
func (s *FailStop) Wipe(ctx context.Context) error {
	if s.Broken() {
		return errLogBroken
	}
	if err := freepages.Wipe(ctx, s.db, &s.writing); err != nil {
		return err
	}
	return s.write(s.db.Sync)
}
