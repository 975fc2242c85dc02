package store

import (
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

type putRotationData struct {
	Rotation   identity.Rotation `json:"rotation"`
	IfRevision uint64            `json:"if_revision,omitempty"` // 0: there is none under way
}

// putRotation begins or advances a rotation. Each proposer names the revision that it saw, so only one of two competing
// leaders or operators succeeds.
func (a *applier) putRotation(d *putRotationData) (any, error) {
	r := &d.Rotation
	if err := r.Check(); err != nil {
		return nil, err
	}
	if err := needLevel(a.level, levelOfRotation(r), "a change of the algorithm"); err != nil {
		return nil, err
	}
	old, err := rotationTable.get(a.state, string(r.Kind))
	if err != nil {
		return nil, err
	}
	switch {
	case d.IfRevision == 0 && old != nil && !old.Ended():
		return nil, fmt.Errorf("%w: a rotation of the %s authority has been in progress since %s. Wait for it to "+
			"finish, or roll it back. To see its progress, run: `countersign bundle status`",
			identity.ErrPrecondition, r.Kind, old.StartedAt.Format(time.RFC3339))
	case d.IfRevision != 0 && (old == nil || old.Revision != d.IfRevision):
		return nil, fmt.Errorf("%w: the rotation of the %s authority changed during this request. "+
			"To see its current step, run: `countersign bundle status`", identity.ErrPrecondition, r.Kind)
	}
	r.StartedAt, r.PhaseAt, r.NotBefore = r.StartedAt.UTC(), r.PhaseAt.UTC(), r.NotBefore.UTC()
	r.Revision = a.index
	return r, rotationTable.save(a, r)
}

func levelOfRotation(r *identity.Rotation) uint32 {
	if r.Algorithm != "" {
		return level11
	}
	return level2
}

// Rotations returns the rotation of each kind that is under way, or was the last.
func (s *Store) Rotations() []identity.Rotation { return rotationTable.readAll(s) }

// PutRotation begins a rotation (ifRevision 0), or replaces the one that has that revision, and returns it.
// ErrPrecondition: one is under way, or it has moved on.
func (w *Writer) PutRotation(ctx context.Context, now time.Time, r identity.Rotation,
	ifRevision uint64) (identity.Rotation, error) {
	if err := r.Check(); err != nil {
		return identity.Rotation{}, err
	}
	return propose[identity.Rotation](ctx, w, putRotation, now, putRotationData{Rotation: r, IfRevision: ifRevision})
}

// LeftRoots returns the upstream's roots that the cluster has left after a compromise.
func (s *Store) LeftRoots() []identity.LeftRoot { return leftRootTable.readAll(s) }

// PutLeftRoot creates a record if its Revision is zero (or returns ErrExists), and otherwise replaces the record that
// has this revision (or returns ErrPrecondition).
func (w *Writer) PutLeftRoot(ctx context.Context, r identity.LeftRoot) error {
	_, err := leftRootTable.proposePut(ctx, w, r, r.Revision != 0, r.Revision)
	return err
}
