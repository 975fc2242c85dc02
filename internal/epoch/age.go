package epoch

import (
	"slices"
	"time"
)

// ReachesBack reports whether an epoch is known to have begun before t. The cluster has then had level 6 since.
func (h History) ReachesBack(t time.Time) bool {
	return slices.ContainsFunc(h.Epochs, func(e Epoch) bool { return !e.At.IsZero() && e.At.Before(t) })
}
