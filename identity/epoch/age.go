package epoch

import (
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// startupTime is how long a new cluster may take from its first authority to its first epoch.
const startupTime = 5 * time.Second

// AllStamped reports whether all of the workloads' SVIDs that are valid now were issued at level 6. Either the cluster
// has had that level for their longest lifetime, or it was installed with it.
func (h History) AllStamped(now time.Time, authorities []identity.Authority) bool {
	i := slices.IndexFunc(h.Epochs, func(e Epoch) bool { return !e.At.IsZero() })
	if i < 0 {
		return false
	}
	since := h.Epochs[i].At
	upgraded := slices.ContainsFunc(authorities, func(a identity.Authority) bool {
		// An upstream decides when an X.509 authority begins.
		return a.Kind == identity.AuthorityJWT && since.Sub(a.NotBefore) > identity.Backdate+startupTime
	})
	return now.Sub(since) > identity.MaxX509TTL || (h.Epochs[0].Cause == First && !upgraded)
}
