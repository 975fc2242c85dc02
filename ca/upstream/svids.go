package upstream

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/failover"
)

// svidSource holds the upstream's bundle and all of this member's SVIDs in the upstream cluster.
type svidSource struct {
	*workloadapi.X509Source
	all atomic.Pointer[[]*x509svid.SVID]
}

// keep is the X509Source's picker. go-spiffe never calls it without an SVID.
func (s *svidSource) keep(all []*x509svid.SVID) *x509svid.SVID {
	s.all.Store(&all)
	return all[0]
}

func (s *svidSource) svid(id spiffeid.ID) (*x509svid.SVID, error) {
	for _, svid := range *s.all.Load() {
		if svid.ID == id {
			return svid, nil
		}
	}
	return nil, fmt.Errorf("the upstream cluster's agent no longer gives this member an SVID for %s", id)
}

// refusedIDs remembers which SVIDs the upstream has refused, so that not every call adds refusals to its audit log.
type refusedIDs struct {
	mu  sync.Mutex
	ids []spiffeid.ID // the latest refusal is last
}

func (r *refusedIDs) add(id spiffeid.ID) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ids = append(slices.DeleteFunc(r.ids, func(other spiffeid.ID) bool { return other == id }), id)
}

// order keeps the agent's order, except that refused SVIDs come last, in the order of their refusals.
func (r *refusedIDs) order(svids []*x509svid.SVID) []*x509svid.SVID {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.SortedStableFunc(slices.Values(svids), func(a, b *x509svid.SVID) int {
		return slices.Index(r.ids, a.ID) - slices.Index(r.ids, b.ID)
	})
}

// call runs request as failover.Members.Follow does. Several entries may match this member's process, and an SVID does
// not say whether its entry is marked downstream. So call presents one SVID after another while the upstream refuses.
func (c *Countersign) call(ctx context.Context, source *svidSource, movesOn func(error) bool,
	request func(*failover.Conn) error) error {
	var refusals []error
	for _, svid := range c.refused.order(*source.all.Load()) {
		err := c.members(source, svid.ID).Follow(ctx, movesOn, request)
		if !errors.Is(err, identity.ErrDenied) && !errors.Is(err, identity.ErrUnauthenticated) {
			return err
		}
		c.refused.add(svid.ID)
		refusals = append(refusals, err)
	}
	return errors.Join(refusals...)
}
