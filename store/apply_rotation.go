package store

import (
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
	old, err := rotationTable.get(a.state, string(r.Kind))
	if err != nil {
		return nil, err
	}
	switch {
	case d.IfRevision == 0 && old != nil && !old.Ended():
		return nil, fmt.Errorf("%w: a rotation of the %s authority is under way since %s: wait for it, or roll it back",
			identity.ErrPrecondition, r.Kind, old.StartedAt.Format(time.RFC3339))
	case d.IfRevision != 0 && (old == nil || old.Revision != d.IfRevision):
		return nil, fmt.Errorf("%w: the rotation of the %s authority has moved on meanwhile: look at it again",
			identity.ErrPrecondition, r.Kind)
	}
	r.StartedAt, r.PhaseAt, r.NotBefore = r.StartedAt.UTC(), r.PhaseAt.UTC(), r.NotBefore.UTC()
	r.Revision = a.index
	return r, rotationTable.save(a, r)
}
