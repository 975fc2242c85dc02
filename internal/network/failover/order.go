package failover

import (
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

const (
	// demoteFor is how long a member that has failed is tried after the others.
	demoteFor = time.Minute
	// maxDemoted bounds the remembered failures.
	maxDemoted = 64
)

// Order puts members into the order in which to try them, so that many clients spread over all members and avoid those
// that have just failed. The zero value is ready, and is safe for concurrent use.
type Order struct {
	mu     sync.Mutex
	failed map[string]time.Time // when a member last failed, by address
}

// Demote notes that a member has failed, so that the others come first for a while.
func (o *Order) Demote(address string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.failed == nil || len(o.failed) >= maxDemoted {
		o.failed = map[string]time.Time{}
	}
	o.failed[address] = time.Now()
}

// Of returns the addresses as Shuffled does, except that demoted members come last, in the order of their failures.
func (o *Order) Of(groups ...[]string) []string {
	out := Shuffled(groups...)
	o.mu.Lock()
	defer o.mu.Unlock()
	oldest := time.Now().Add(-demoteFor)
	failedAt := func(address string) time.Time {
		if at := o.failed[address]; at.After(oldest) {
			return at
		}
		return time.Time{}
	}
	slices.SortStableFunc(out, func(x, y string) int { return failedAt(x).Compare(failedAt(y)) })
	return out
}

// Shuffled returns each address once, group after group, and in random order within a group.
func Shuffled(groups ...[]string) []string {
	var out []string
	for _, group := range groups {
		for _, i := range rand.Perm(len(group)) {
			if !slices.Contains(out, group[i]) {
				out = append(out, group[i])
			}
		}
	}
	return out
}
