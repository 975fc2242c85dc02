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

// Move says where an earlier agent may have left its state.
type Move struct {
	From string
	// Exposed says that From is beside the Workload API socket. The root user of a container that mounts that directory
	// can plant a state there, with roots and members of its choice, and nothing distinguishes that from the state of
	// an earlier agent. So an exposed state is believed only until the agent has run with a private directory.
	Exposed bool
	// Mark is a file that exists from then on, out of the containers' reach. It should outlast a reboot.
	Mark string
}

// TakeOver moves the state that an agent has left in another directory into d, and deletes that directory. After a
// rollback both directories may have a state, and the one with the newer SVID of the agent counts. If that is one that
// cannot be believed, d's own may be out of date, so the agent starts without a state, as it does after a reboot.
func (d *Dir) TakeOver(m Move, log *slog.Logger) error {
	_, err := os.Lstat(m.Mark)
	marked := err == nil
	if err := d.vacate(m.From, !m.Exposed || !marked, log); err != nil {
		return err
	}

	switch {
	case m.Exposed && !marked:
		if err = durable.MakeDirs(filepath.Dir(m.Mark), 0o700); err == nil {
			err = durable.WriteFile(m.Mark, nil, 0o600)
		}
	case !m.Exposed && marked: // the operator has chosen the exposed directory, so its state may move again later
		err = os.Remove(m.Mark)
	default:
		return nil
	}
	if err != nil { // a full or read-only disk must not keep the workloads from their SVIDs
		log.Warn("cannot record whether the agent's state has left the socket's directory", "error", err)
	}
	return nil
}

// vacate deletes the directory at path. It copies the files first, because in a container the two directories are
// separate mounts. The other directory stays whole until one rename retires it, so after a crash either the next start
// repeats the copy, or d is complete.
func (d *Dir) vacate(path string, believed bool, log *slog.Logger) error {
	retired := path + ".moved"
	if _, err := os.Lstat(path); err == nil {
		if err := d.moveFrom(&Dir{path: path}, retired, believed, log); err != nil {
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

func (d *Dir) moveFrom(other *Dir, retired string, believed bool, log *slog.Logger) error {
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

	switch {
	case other.ownSavedAt().Before(d.ownSavedAt()):
	case believed:
		if err := d.replaceWith(other, log); err != nil {
			return err
		}
		log.Info("moved the agent's state", "from", other.path, "to", d.path)
	default:
		if err := d.empty(); err != nil {
			return err
		}
		log.Warn("discarded a state in the socket's directory, so the agent attests again as after a reboot",
			"path", other.path, "hint", "unless you had rolled the agent back, look for a container that can write "+
				"to that directory")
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

// empty deletes d's files, beginning with the agent's own SVID. The caller holds the lock.
func (d *Dir) empty() error {
	if err := removeFile(d.OwnPath()); err != nil {
		return err
	}
	return eachFile(d.path, func(name string) error { return os.Remove(filepath.Join(d.path, name)) })
}

// replaceWith makes d's files equal to those of other. The agent's own SVID is deleted first and written last, so that
// an unfinished copy never counts as the newer state. The caller holds both locks.
func (d *Dir) replaceWith(other *Dir, log *slog.Logger) error {
	if err := d.empty(); err != nil {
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
	err := eachFile(other.path, func(name string) error {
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
