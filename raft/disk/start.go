package disk

import (
	"errors"
	"fmt"
)

// CheckStart compares what the state machine has with what the folder has, and says whether the machine must
// be restored from a snapshot. It refuses what raft would panic on or, worse, go on with:
//
//	machine A     snapshot S    log F..L
//	0             any           F <= S+1      restore S (if any), then the log
//	A < S         S             F <= S+1      restore S: the machine is whole, and old
//	A >= S        S             F <= S+1      keep the machine; of the log it takes what is beyond A
//	A > max(S,L)  -             -             refused: the folder is not the one the machine was driven from
//	any           S             F > S+1       refused: entries are missing
//
// If the newest snapshot is damaged, an older one is used provided that the log reaches back to it. raft/applied.go
// decides which entries are applied before there is a leader.
func (f *Folder) CheckStart(applied uint64) (restore bool, err error) {
	defer func() {
		if damage := f.Snapshots.damage(); err != nil && damage != nil {
			err = fmt.Errorf("%w (%w)", err, damage)
		}
	}()
	list, err := f.Snapshots.List()
	if err != nil {
		return false, fmt.Errorf("listing snapshots: %w", err)
	}
	newest := uint64(0)
	if len(list) > 0 {
		newest = list[0].Index
	}
	last, err := f.Log.LastIndex()
	if err != nil {
		return false, err
	}
	if applied > max(newest, last) {
		return false, fmt.Errorf("%w: the raft directory was emptied or is an older copy. This member has applied "+
			"entry %d, but its Raft log ends at %d. Restore the raft and state directories from the same backup, or "+
			rejoin, ErrCorrupt, applied, max(newest, last))
	}
	if applied > 0 && applied >= newest {
		return false, f.Log.checkContinues(newest)
	}
	if len(list) == 0 {
		if damage := f.Snapshots.damage(); damage != nil && (last == 0 || f.Log.runFrom > 1) {
			return false, fmt.Errorf("%w: no snapshot can be read; "+rejoin, ErrCorrupt)
		}
		return false, f.Log.checkContinues(0)
	}
	var errs []error
	for _, meta := range list {
		err := f.Snapshots.Verify(meta.ID)
		if err == nil {
			if err := f.Log.checkContinues(meta.Index); err != nil {
				return true, errors.Join(append(errs, err)...)
			}
			return true, nil
		}
		errs = append(errs, fmt.Errorf("snapshot %s: %w", meta.ID, err))
	}
	return false, fmt.Errorf("%w: %w; "+rejoin, errors.Join(errs...), ErrCorrupt)
}

// checkContinues checks that the log holds everything after the given index, as far as it goes.
func (s *Log) checkContinues(index uint64) error {
	if last, _ := s.LastIndex(); last <= index || s.runFrom <= index+1 {
		return nil
	}
	return fmt.Errorf("%w: Raft log entries are missing. The log starts at entry %d, but the snapshot before it ends "+
		"at %d; "+rejoin, ErrCorrupt, s.runFrom, index)
}
