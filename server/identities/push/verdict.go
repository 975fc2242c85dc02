package push

import "slices"

// priority says how soon an agent is told that a workload's entries have changed.
type priority int

const (
	upToDate  priority = iota // the agent is not told
	minor                     // its entries give the same names and rights as before, such as with another lifetime
	prompt                    // waits for no flood: it gains an identity, or its Kubernetes cluster was edited
	routine                   // an unknown edit or an added identity may take something from it
	pressing                  // it has no identity yet, or an entry now gives other names or rights
	immediate                 // does not wait in line: an entry that it holds is gone, or has another template
)

// verdict says how the entries that match a workload differ from those that it holds. The zero value says that they do
// not.
type verdict struct {
	priority priority
	// strict says that the agent must withhold all of the workload's SVIDs until a member has confirmed them.
	strict bool
	// ended holds the entry IDs of the held SVIDs that no entry gives any more. Unless the verdict is strict, the agent
	// drops those and goes on serving the others.
	ended []string
}

// harmless reports whether the workload keeps all that it holds.
func (v verdict) harmless() bool { return !v.strict && len(v.ended) == 0 }

// and returns the verdict on two changes together.
func (v verdict) and(other verdict) verdict {
	return verdict{
		priority: max(v.priority, other.priority),
		strict:   v.strict || other.strict,
		ended:    slices.Concat(v.ended, other.ended),
	}
}
