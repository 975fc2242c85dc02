package store

import (
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/times"
)

// At level 5 a mark is a log index, or else the revision of the record revocation.FloorID if that is higher.

// markAfterLevel5 returns a mark that none of level 5 exceeds.
func (a *applier) markAfterLevel5() (revocation.Mark, error) {
	mark := max(revocation.Mark(a.index), revocation.MarkOfSequence(a.counter(metaSequence)))
	err := revocationTable.each(a.state, func(r *revocation.Record) { mark = max(mark, r.Revision) })
	return mark, err
}

func (a *applier) putFloor(old, r *revocation.Record) (any, error) {
	if a.level >= level6 { // it was proposed just before the level rose
		r.Deleted = true
		_, err := a.restoreRevocation(&putData[revocation.Record]{Record: *r})
		return r, err
	}
	r.Deleted = true
	if old != nil {
		if old.Revision >= r.Revision && !r.Before.After(old.Before) {
			return old, nil
		}
		r.Revision, r.Before = max(r.Revision, old.Revision+1), times.Later(r.Before, old.Before)
	}
	return r, a.replaceRevocation(old, r)
}

func (a *applier) reviseAtLevel5(old, r *revocation.Record) error {
	floor, err := revocationTable.get(a.state, revocation.FloorID)
	if err != nil {
		return err
	}
	if r.Revision, r.Index = revocation.Mark(a.index), 0; floor == nil || floor.Revision < r.Revision {
		return a.replaceRevocation(old, r)
	}
	raised := *floor
	raised.Revision++
	r.Revision, r.Index = raised.Revision, a.index
	if err := a.replaceRevocation(old, r); err != nil {
		return err
	}
	return a.replaceRevocation(floor, &raised)
}

func (a *applier) restoreAtLevel5(old, r *revocation.Record) error {
	floor, err := revocationTable.get(a.state, revocation.FloorID)
	if err != nil {
		return err
	}
	// A revision above the present mark would cover SVIDs whatever their marks.
	switch {
	case r.ID == revocation.FloorID:
	case r.Revision > revocation.Mark(a.index) && floor != nil && floor.Revision > revocation.Mark(a.index):
		r.Revision, r.Index = min(r.Revision, floor.Revision), a.index
	default:
		r.Revision, r.Index = min(r.Revision, revocation.Mark(a.index)), 0
	}
	return a.replaceRevocation(old, r)
}
