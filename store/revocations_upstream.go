package store

import (
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/times"
)

type adoptRevocationsData struct {
	Records []revocation.Record `json:"records"`
}

// AdoptRevocations stores results of revocation.Adopt. Of a record that the state already has, it takes only
// Upstream.Spares, and it skips older ones. It needs level 6. After an error, some may be stored.
func (w *Writer) AdoptRevocations(ctx context.Context, records []revocation.Record) error {
	const fixedBytes, tagBytes = 512, 11 // of a record as JSON
	for len(records) > 0 {
		n := 0
		for size := 0; n < len(records) && size < partBytes/4; n++ {
			size += fixedBytes + len(records[n].ID)
			if up := records[n].Upstream; up != nil {
				size += tagBytes * len(up.Holders)
			}
		}
		if err := w.do(ctx, adoptRevocations, time.Time{}, adoptRevocationsData{records[:n]}); err != nil {
			return err
		}
		records = records[n:]
	}
	return nil
}

func (a *applier) adoptRevocations(d *adoptRevocationsData) (any, error) {
	for _, r := range d.Records {
		if r.Upstream == nil {
			return nil, fmt.Errorf("%w: cannot import the revocation of %.200s, because it is not marked as an "+
				"upstream cluster's revocation. This is a bug in Countersign", identity.ErrInvalid, r.Key())
		}
		if _, err := a.earlierRevocation(&r); err != nil {
			return nil, err
		}
	}
	for _, r := range d.Records {
		if err := a.adoptRevocation(&r); err != nil {
			return nil, err
		}
	}
	return nil, nil
}

func (a *applier) adoptRevocation(r *revocation.Record) error {
	old, err := revocationTable.get(a.state, r.Key())
	if err != nil {
		return err
	}
	up := r.Upstream
	if !r.Supersedes(old) {
		if old.Deleted || up.Spares == old.Upstream.Spares {
			return nil
		}
		next := *old
		next.Upstream = new(*old.Upstream)
		next.Upstream.Spares, next.Upstream.Since = up.Spares, old.AdoptedAt()
		return a.reviseRevocation(old, &next)
	}
	switch {
	case !r.Deleted:
		up.Threshold = up.Revision
	case old != nil && old.Upstream != nil && old.Cluster == r.Cluster:
		up.Threshold = old.Upstream.Threshold
	}
	if old != nil { // it must outlast the copies of the old one
		r.ExpiresAt = times.Later(r.ExpiresAt, old.ExpiresAt)
	}
	return a.reviseRevocation(old, r)
}
