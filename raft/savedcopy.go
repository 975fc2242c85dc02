package raft

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/raft/disk"
)

// SavedState is the file of a saved copy that holds the state machine's snapshot.
const SavedState = "state.bin"

const (
	// maxCopies keeps a member that diverges again and again from filling its disk. It then stays stopped.
	maxCopies = 3
	// unfinishedCopy is where a copy is written. The next attempt removes what a crash left there.
	unfinishedCopy = "unfinished.tmp"
)

// SavedCopies returns the paths of the copies in a Config.DivergedDir, oldest first.
func SavedCopies(dir string) (paths []string, _ error) {
	all, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	for _, e := range all {
		if e.IsDir() && e.Name() != unfinishedCopy {
			paths = append(paths, filepath.Join(dir, e.Name()))
		}
	}
	return paths, err
}

// saveCopy saves the state, the log and the reason. The copy appears complete or not at all.
func (n *Node) saveCopy(reason string) error {
	dir := n.cfg.DivergedDir
	copies, err := SavedCopies(dir)
	if err != nil {
		return err
	}
	if len(copies) >= maxCopies {
		return fmt.Errorf("%s already holds %d copies of diverged state (the limit). Review them and move them away",
			dir, len(copies))
	}
	// The copy must have all that is known to be committed, which after a crash is still being replayed.
	need, err := n.logs.CommandUpTo(n.raft.CommitIndex())
	if err != nil {
		return err
	}
	if n.lastRun.log {
		need = max(need, n.lastRun.had)
	}
	if snapshot, err := n.folder.NewestSnapshot(); err != nil || need > snapshot.Index {
		if err := n.WaitApplied(n.ctx, need); err != nil {
			return err
		}
	}
	work := filepath.Join(dir, unfinishedCopy)
	defer os.RemoveAll(work)
	if err := errors.Join(durable.PrivateDir(dir), os.RemoveAll(work), os.Mkdir(work, 0o700)); err != nil {
		return err
	}
	if err := n.writeCopy(work, reason); err != nil {
		return err
	}
	if n.cfg.SaveWithCopy != nil {
		if err := n.cfg.SaveWithCopy(n.ctx, work); err != nil {
			return err
		}
	}
	if err := durable.SyncDir(work); err != nil {
		return err
	}
	if err := os.Rename(work, filepath.Join(dir, time.Now().UTC().Format("20060102T150405.000Z"))); err != nil {
		return err
	}
	return errors.Join(durable.SyncDir(dir), durable.SyncDir(filepath.Dir(dir)))
}

func (n *Node) writeCopy(dir, reason string) error {
	n.fsm.driving.Lock()
	state, err := n.cfg.Machine.Snapshot()
	n.fsm.driving.Unlock()
	if err != nil {
		return err
	}
	defer state.Release()
	for name, contents := range map[string]io.WriterTo{
		SavedState: state, disk.LogFile: n.logs, "reason.txt": strings.NewReader(reason + "\n"),
	} {
		f, err := os.OpenFile(filepath.Join(dir, name), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
		if err != nil {
			return err
		}
		_, err = contents.WriteTo(f)
		if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
			return err
		}
	}
	return nil
}
