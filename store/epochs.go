package store

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/revocation"
)

// epochsRecord lists the latest epochs under epochsKey, the oldest first.
type epochsRecord struct {
	Epochs []epoch.Epoch `json:"epochs"`
}

const epochsKey = "epochs"

var epochsTable = table[epochsRecord]{
	tableInfo: tableInfo{kind: kindEpochs, bucket: "epochs", level: level6},
	key:       func(*epochsRecord) string { return epochsKey },
	sample: `{"epochs":[{"cause":"first","at":"2030-01-01T00:00:00Z","previous":{"sequence":1,"revision":0},` +
		`"start":{"sequence":1,"revision":0}}]}`,
	revision: func(r *epochsRecord) (highest uint64) {
		for _, e := range r.Epochs {
			highest = max(highest, e.Start.Revision)
		}
		return highest
	},
	notify: func(c *identity.Change, _ string) { c.Bundle = true },
}

func (r *epochsRecord) add(e epoch.Epoch) {
	r.Epochs = append(r.Epochs[max(0, len(r.Epochs)+1-epoch.Max):], e)
}

// History returns the epochs and the state's position. There are no epochs below level 6.
func (s *Store) History() epoch.History {
	s.mu.RLock()
	defer s.mu.RUnlock()
	v := s.view
	h := epoch.History{Now: epoch.Position{Sequence: v.bundle.Sequence, Revision: v.revision}, Mark: v.mark}
	if r, _ := epochsTable.find(v, epochsKey); r != nil {
		h.Epochs = r.Epochs
	}
	return h
}

// BeginEpoch records a break in the history, and raises the bundle's sequence and the mark together.
func (w *Writer) BeginEpoch(ctx context.Context, b epoch.Break) error {
	return w.do(ctx, beginEpoch, time.Time{}, b)
}

// ReportLoss stores a report with the epoch that has replaced its position. It changes nothing if that epoch has a
// report, or if the position is not lost.
func (w *Writer) ReportLoss(ctx context.Context, l epoch.Loss) error {
	return w.do(ctx, reportLoss, time.Time{}, l)
}

func (a *applier) beginEpoch(b *epoch.Break) (any, error) {
	b.At, b.Loss.At = b.At.UTC(), b.Loss.At.UTC()
	if err := storable(b); err != nil {
		return nil, err
	}
	if b.Sequence > uint64(revocation.MaxMark) || b.Mark > revocation.MaxMark {
		return nil, fmt.Errorf("%w: an internal counter is too large (%d or %d, the limit is %d). Either the data is "+
			"damaged, or this is a bug in Countersign", identity.ErrInvalid, b.Sequence, b.Mark, revocation.MaxMark)
	}
	list, err := epochsTable.get(a.state, epochsKey)
	switch {
	case err != nil:
		return nil, err
	case list == nil:
		list = new(epochsRecord)
	case b.Cause == epoch.First:
		return nil, nil
	}
	c, err := a.cluster()
	if err != nil {
		return nil, err
	}
	e := epoch.Epoch{
		Cause: b.Cause, At: b.At, Loss: b.Loss, Start: epoch.Position{Revision: a.index},
		Previous: epoch.Position{Sequence: a.counter(metaSequence), Revision: a.before},
	}
	e.Start.Sequence, c.Mark = b.Raise(e.Previous.Sequence, c.Mark)
	c.Untimed = b.At.IsZero()
	list.add(e)
	if err := epochsTable.save(a, list); err != nil {
		return nil, err
	}
	if err := a.saveMark(c); err != nil {
		return nil, err
	}
	return a.raiseSequence(&raiseSequenceData{e.Start.Sequence})
}

// saveMark must follow the change that has raised the mark. Reads see the two together.
func (a *applier) saveMark(c *clusterRecord) error {
	a.changes[len(a.changes)-1].mark = c.Mark
	return clusterTable.put(a, c)
}

func (a *applier) reportLoss(l *epoch.Loss) (any, error) {
	list, err := epochsTable.get(a.state, epochsKey)
	if err != nil || list == nil {
		return nil, err
	}
	fate, next := epoch.History{Epochs: list.Epochs}.Judge(l.Seen)
	if fate != epoch.Lost || next.Loss.Agent != "" {
		return nil, nil
	}
	l.At = l.At.UTC()
	list.Epochs[slices.Index(list.Epochs, next)].Loss = *l
	return nil, epochsTable.save(a, list)
}

func (h snapshotHeader) position() epoch.Position {
	return epoch.Position{Sequence: h.sequence, Revision: h.revision}
}

// beginRestoredEpoch is beginEpoch for the records of a backup, so that a restored member is right from its first
// read. It returns the record's bytes: the given ones unless the record changes.
func beginRestoredEpoch(record anyRecord, value []byte, e epoch.Epoch) ([]byte, error) {
	switch r := record.value().(type) {
	case *epochsRecord:
		r.add(e)
		return json.Marshal(r)
	case *clusterRecord:
		if r.Mark != 0 {
			_, r.Mark = epoch.Break{Cause: e.Cause, At: e.At}.Raise(e.Previous.Sequence, r.Mark)
			r.Untimed = false
			return json.Marshal(r)
		}
	}
	return value, nil
}
