package api

import (
	"context"
	"fmt"
	"sync/atomic"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// keepDefaultLevel is the cluster's level from which every member knows Entry.keep_default.
const keepDefaultLevel = 3

// Levels caches which features all members support. That is safe because a cluster's level only goes up.
type Levels struct{ keepDefault atomic.Bool }

// MayKeepDefault refuses an entry with keep_default while a member may run a release that does not know the field. That
// member would silently ignore it, and the entry would take from pods the very ID that they should keep.
func (l *Levels) MayKeepDefault(ctx context.Context, c adminv1.AdminClient, e *adminv1.Entry) error {
	if e.KeepDefault == "" || l.keepDefault.Load() {
		return nil
	}
	st, err := c.ClusterStatus(ctx, &adminv1.Empty{})
	if err != nil {
		return fmt.Errorf("asking whether every member knows entries that keep the default ID: %w", FromStatus(err))
	}
	if st.Level < keepDefaultLevel {
		return fmt.Errorf("%w: an entry that keeps the default ID must wait until every member runs this version: "+
			"countersign cluster status shows versions", identity.ErrPrecondition)
	}
	l.keepDefault.Store(true)
	return nil
}
