package raft

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"
	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/raft/disk"
)

// RecoverConfig is what Recover needs.
type RecoverConfig struct {
	// Dir is the member's raft folder, and ID the member. Address is where the members to come will dial it.
	Dir, ID, Address string
	// Confirm, if set, is shown what was found before the state is changed; its error ends Recover.
	Confirm func(Recovery) error
}

// Recovery is what a member's folder holds.
type Recovery struct {
	// Members are those of the cluster as this member last knew it.
	Members []Member
	// Last is the index of its last entry, Term the term of that entry, Snapshot the index of the newest
	// snapshot, 0 if none.
	Last, Term, Snapshot uint64
}

// Recover makes the member in a folder a cluster of one, for when the other members are lost for good. Nothing
// may use the folder meanwhile: the error then wraps durable.ErrLocked.
//
// The member keeps all its data. Uncommitted entries at the end of its log take effect, even those that were never
// acknowledged. Acknowledged writes that had not reached this member are lost, so choose the survivor with the highest
// Term and Last.
//
// The former members MUST NOT be started again with their folders: a majority of them would form the old cluster. This
// member and those that join it refuse requests from earlier terms, so the former members cannot overwrite them.
//
// A crash leaves the folder as it was or recovered. Doing it again changes nothing. Errors wrap disk.ErrForeign when
// the folder is another member's, disk.ErrCorrupt when it is damaged, fs.ErrNotExist when there is no log in it.
func Recover(cfg RecoverConfig) error {
	if err := recoverFolder(cfg, func(string) error { return nil }); err != nil {
		return fmt.Errorf("recovering raft directory %s: %w", cfg.Dir, err)
	}
	return nil
}

// recoverFolder implements Recover. It calls step after each step; tests fail it to simulate a crash.
func recoverFolder(cfg RecoverConfig, step func(string) error) (err error) {
	if !validAddress(cfg.ID, cfg.Address) {
		return fmt.Errorf("invalid member name %q or address %q (expected non-empty, printable text of at most 1 KiB "+
			"in total)",
			cfg.ID, cfg.Address)
	}
	folder, err := disk.OpenOffline(cfg.Dir, cfg.ID)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, folder.Close()) }()
	if err := durable.CheckFence(cfg.Dir); err != nil {
		return err
	}
	if rebuild, err := folder.ReadRebuild(); err != nil || rebuild != nil {
		return cmp.Or(err, fmt.Errorf("%w, so its data cannot be used to recover the cluster. Run the recovery on "+
			"another member, or restore a backup; %s", ErrDiverged, seeRunbook))
	}
	found, err := folder.Summarize()
	if err != nil {
		return err
	}
	if err := step("surveyed"); err != nil {
		return err
	}
	sole := soleVoter(cfg.ID, cfg.Address)
	if slices.Equal(found.Configuration.Servers, sole.Servers) {
		return folder.ForgetComparisons() // already a cluster of one, perhaps by a recovery that crashed
	}
	if cfg.Confirm != nil {
		shown := Recovery{Last: found.Last, Term: found.Term, Snapshot: found.Snapshot}
		for _, s := range found.Configuration.Servers {
			m := Member{ID: string(s.ID), Address: string(s.Address), Voter: s.Suffrage == hraft.Voter}
			shown.Members = append(shown.Members, m)
		}
		if err := cfg.Confirm(shown); err != nil {
			return err
		}
	}
	term, err := folder.Log.CurrentTerm()
	if err != nil {
		return err
	}
	// The new configuration is an ordinary entry of a later term, so the log records the recovery. It takes effect as
	// soon as it is in the log, and its only voter commits it.
	err = folder.Log.ForceConfiguration(&hraft.Log{
		Index: found.Last + 1, Term: nextEra(max(term, found.Term), time.Now()), Type: hraft.LogConfiguration,
		Data: hraft.EncodeConfiguration(sole),
	})
	if err != nil {
		return err
	}
	if err := step("written"); err != nil {
		return err
	}
	return folder.ForgetComparisons() // this member's state is now the cluster's
}

// RestoreSnapshot creates a raft folder in which this member is a cluster of one. write supplies a snapshot of the
// state machine, whose last entry is index. The parent of dir must exist; dir must be absent or empty.
//
// The first term is derived from now, which MUST be later than at any earlier restore. This member and those that join
// it then refuse requests from the terms of the original cluster.
//
// The folder appears at once and whole: a crash or error before leaves dir as it was, and at most a folder
// beside it (dir with ".restoring" added) that the next call removes. Errors wrap durable.ErrLocked when a
// process uses dir, fs.ErrExist when something is in it, and write's.
func RestoreSnapshot(dir, id, address string, index uint64, now time.Time, write func(io.Writer) error) error {
	if err := restoreFolder(dir, id, address, index, nextEra(0, now), write,
		func(string) error { return nil }); err != nil {
		return errors.Join(fmt.Errorf("restoring a snapshot into %s: %w", dir, err), os.RemoveAll(dir+".restoring"))
	}
	return nil
}

// restoreFolder implements RestoreSnapshot. It calls step after each step; tests fail it to simulate a crash.
func restoreFolder(
	dir, id, address string, index, term uint64, write func(io.Writer) error, step func(string) error,
) error {
	if !validAddress(id, address) || index == 0 || term == 0 {
		return fmt.Errorf("invalid member name %q, address %q, Raft index %d or term %d. The name and address must "+
			"be printable and at most 1 KiB in total",
			id, address, index, term)
	}
	if err := disk.CheckVacant(dir); err != nil {
		return err
	}
	work := dir + ".restoring"
	if err := os.RemoveAll(work); err != nil {
		return err
	}
	if err := os.Mkdir(work, 0o700); err != nil {
		return err
	}
	if err := step("folder"); err != nil {
		return err
	}
	if err := writeSnapshot(work, id, address, index, term, write, step); err != nil {
		return err
	}
	logs, err := disk.OpenLog(filepath.Join(work, disk.LogFile), id)
	if err != nil {
		return err
	}
	err = logs.SetCurrentTerm(term)
	if err = errors.Join(err, logs.Close()); err != nil {
		return err
	}
	if err := step("log"); err != nil {
		return err
	}
	if err := durable.SyncDir(work); err != nil {
		return err
	}
	if err := os.Rename(work, dir); err != nil { // over an empty folder if there is one
		return err
	}
	if err := step("renamed"); err != nil {
		return err
	}
	return durable.SyncDir(filepath.Dir(dir))
}

func writeSnapshot(
	work, id, address string, index, term uint64, write func(io.Writer) error, step func(string) error,
) error {
	snaps, err := disk.OpenSnapshots(work, hclog.NewNullLogger())
	if err != nil {
		return err
	}
	_, encoder := hraft.NewInmemTransport("") // for the list of members that old versions of raft read
	sink, err := snaps.Create(hraft.SnapshotVersionMax, index, term, soleVoter(id, address), index, encoder)
	if err != nil {
		return fmt.Errorf("creating the snapshot: %w", err)
	}
	if err := step("created"); err != nil {
		return err
	}
	if err := write(sink); err != nil {
		sink.Cancel()
		return fmt.Errorf("writing the snapshot: %w", err)
	}
	if err := step("written"); err != nil {
		return err
	}
	if err := sink.Close(); err != nil {
		return fmt.Errorf("writing the snapshot: %w", err)
	}
	if err := step("closed"); err != nil {
		return err
	}
	if err := snaps.Verify(sink.ID()); err != nil {
		return fmt.Errorf("reading the snapshot back: %w", err)
	}
	return nil
}
