// Package disk keeps one Raft member's folder. It knows nothing of the network or of the state machine.
//
//	lock        held by the process that uses the folder
//	log.db      the entries, the term and the vote, in bbolt (Log)
//	log.tail    commands that an earlier release left, until a start moves them into log.db
//	snapshots/  the two newest snapshots (Snapshots)
//	set-aside-* an operator's copies that were among the snapshots
//	applied     how far the state machine had got (Applied)
//	purge       there while the others may hold what the state machine has erased
//	terms.json  where the terms of the compacted log began
//	doubts.json  why the state is not relied on (Doubts)
//	rebuild.json there while a diverged member is rebuilt (Rebuild)
//
// Every write is synced before it returns, and every record has a checksum. The package reports damage and never
// repairs it by dropping an entry, because the member may have acknowledged that entry. ../DESIGN.md has the arguments.
package disk

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/hashicorp/go-hclog"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/text/prose"
)

var (
	// ErrCorrupt is wrapped when a file does not hold what was written to it.
	ErrCorrupt = errors.New("damaged on disk")
	// ErrForeign is wrapped when a folder holds another member's log.
	ErrForeign = errors.New("the directory belongs to another member")
)

// LogFile is the name of the log in a folder.
const LogFile = "log.db"

const lockFile = "lock"

// rejoin is the advice in errors about damage that the member cannot get over by itself.
const rejoin = "remove this member from the cluster and join it again with an empty data directory " +
	"(docs/operate/rebuild.md)"

// Folder is a member's open and locked folder.
type Folder struct {
	Log       *Log
	Snapshots *Snapshots

	dir  string
	lock io.Closer
}

// Open locks the folder of the named member, creates what is absent, and checks the log. The parent of dir must exist.
// Errors wrap durable.ErrLocked, durable.ErrLoose, ErrCorrupt or ErrForeign.
func Open(dir, member string, log hclog.Logger) (_ *Folder, err error) {
	f := &Folder{dir: dir}
	if err := durable.PrivateDir(dir); err != nil {
		return nil, fmt.Errorf("opening raft directory: %w", err)
	}
	if f.lock, err = durable.Lock(filepath.Join(dir, lockFile)); err != nil {
		return nil, fmt.Errorf("opening raft directory: %w", err)
	}
	if f.Log, err = OpenLog(filepath.Join(dir, LogFile), member); err != nil {
		return nil, errors.Join(fmt.Errorf("opening raft log: %w", err), f.lock.Close())
	}
	if f.Snapshots, err = OpenSnapshots(dir, log); err != nil {
		return nil, errors.Join(fmt.Errorf("opening raft snapshots: %w", err), f.Close())
	}
	return f, nil
}

// OpenOffline is Open for a tool that works on the folder of a stopped member. If dir holds no log, it creates nothing
// and the error wraps fs.ErrNotExist.
func OpenOffline(dir, member string) (_ *Folder, err error) {
	f := &Folder{dir: dir}
	if _, err := os.Stat(filepath.Join(dir, LogFile)); err != nil {
		return nil, fmt.Errorf("cannot find a Raft log in the directory: %w", err)
	}
	if err := durable.PrivateDir(dir); err != nil {
		return nil, err
	}
	if f.lock, err = lockOffline(dir); err != nil {
		return nil, err
	}
	if f.Log, err = OpenLog(filepath.Join(dir, LogFile), member); err != nil {
		return nil, errors.Join(err, f.lock.Close())
	}
	if f.Snapshots, err = OpenSnapshots(dir, hclog.NewNullLogger()); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

func lockOffline(dir string) (io.Closer, error) {
	lock, err := durable.Lock(filepath.Join(dir, lockFile))
	if err != nil {
		return nil, fmt.Errorf("the member must be stopped first: %w", err)
	}
	return lock, nil
}

// Close closes the log and releases the lock.
func (f *Folder) Close() error { return errors.Join(f.Log.Close(), f.lock.Close()) }

// CheckVacant checks that nothing is in a folder, and nobody uses it.
func CheckVacant(dir string) error {
	entries, err := os.ReadDir(dir)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return err
	case len(entries) == 0:
		return nil
	}
	if slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return e.Name() == lockFile }) {
		lock, err := lockOffline(dir)
		if err != nil {
			return err
		}
		lock.Close()
	}
	return fmt.Errorf("%w: the directory is not empty (%s, including %s). Move it away first",
		fs.ErrExist, prose.Count(len(entries), "item", "items"), entries[0].Name())
}
