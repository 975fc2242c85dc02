package state

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"countersign.io/countersign/internal/durable"
)

// TakeOver moves the state that an agent has left in another directory into d, and deletes that directory. After a
// rollback both directories may have a state, and the one with the newer SVID of the agent counts.
//
// The files are copied, because in a container the two directories are separate mounts. The other directory stays
// whole until one rename retires it, so after a crash either the next start repeats the copy, or d is complete.
func (d *Dir) TakeOver(path string, log *slog.Logger) error {
	retired := path + ".moved"
	if _, err := os.Lstat(path); err == nil {
		if err := d.moveFrom(&Dir{path: path}, retired, log); err != nil {
			return fmt.Errorf("cannot move the agent's state from %s to %s (%w). If no other agent uses the first "+
				"directory and you do not need its SVIDs, delete it", path, d.path, err)
		}
	}

	// On a read-only file system, even the removal of a missing directory fails.
	if _, err := os.Lstat(retired); err == nil {
		if err := os.RemoveAll(retired); err != nil {
			return fmt.Errorf("deleting the agent's earlier state: %w", err)
		}
	}
	return nil
}

func (d *Dir) moveFrom(other *Dir, retired string, log *slog.Logger) error {
	// Whoever could write the other directory would choose the roots that this agent trusts.
	if err := durable.PrivateDir(other.path); err != nil {
		return err
	}
	for _, dir := range []*Dir{d, other} {
		lock, err := dir.Lock()
		if err != nil {
			return err
		}
		defer lock.Close()
	}

	if !other.ownSavedAt().Before(d.ownSavedAt()) {
		if err := d.replaceWith(other, log); err != nil {
			return err
		}
		log.Info("moved the agent's state", "from", other.path, "to", d.path)
	}

	if err := os.RemoveAll(retired); err != nil {
		return err
	}
	return os.Rename(other.path, retired)
}

// ownSavedAt returns when the agent's own SVID was saved, or the zero time if the agent has not attested.
func (d *Dir) ownSavedAt() time.Time {
	info, err := os.Lstat(d.OwnPath())
	if err != nil {
		return time.Time{}
	}
	return info.ModTime()
}

// replaceWith makes d's files equal to those of other. The agent's own SVID is deleted first and written last, so that
// an unfinished copy never counts as the newer state. The caller holds both locks.
func (d *Dir) replaceWith(other *Dir, log *slog.Logger) error {
	if err := removeFile(d.OwnPath()); err != nil {
		return err
	}
	err := eachFile(d.path, func(name string) error { return os.Remove(filepath.Join(d.path, name)) })
	if err != nil {
		return err
	}

	copyFile := func(name string) error {
		data, err := durable.ReadPrivateFile(filepath.Join(other.path, name), maxStateFile)
		defer clear(data)
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err != nil { // a restart would not have used this file either
			log.Warn("a file of the agent's state cannot be read, so it is not moved", "error", err)
			return nil
		}

		target := filepath.Join(d.path, name)
		if err := durable.MakeDirs(filepath.Dir(target), 0o700); err != nil {
			return err
		}
		return d.Write(target, data, 0o600)
	}

	own := filepath.Base(d.OwnPath())
	err = eachFile(other.path, func(name string) error {
		if name == own {
			return nil
		}
		return copyFile(name)
	})
	if err != nil {
		return err
	}
	return copyFile(own)
}

// eachFile calls f with the relative name of every regular file below dir, except the lock. It follows no symlink.
func eachFile(dir string, f func(name string) error) error {
	return fs.WalkDir(os.DirFS(dir), ".", func(name string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() || name == "lock" {
			return err
		}
		return f(name)
	})
}
