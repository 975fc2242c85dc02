package secrets

import (
	"cmp"
	"slices"
	"strings"

	"countersign.io/countersign/secrets/secret"
)

// The callers of a workload share one login of a database. Two kinds of follower get a private entry instead:
//
//   - A job, which needs a login with its whole lifetime. Its entry stays without the value when it has ended, so that
//     the next job can offer that lease to the member.
//   - One that has a login from before the agent's restart. The agent never learns that password again. It has the
//     member confirm the lease, and extend or replace it when it is due.

const (
	maxLeaseID = 64
	// maxFinished is how many finished jobs are remembered for one workload and database.
	maxFinished = 64
)

func isLogin(name string) bool { return strings.HasPrefix(name, secret.DatabasePrefix) }

// confirms reports whether the state only says that the follower's login still counts.
func (st State) confirms() bool {
	return isLogin(st.Name) && st.Secret != nil && len(st.Secret.Value) == 0
}

// openFor is open for a follower. have is the lease that it names, which counts only once a member has confirmed it.
func (s *Store) openFor(c caller, name, have string, job bool) (*entry, error) {
	if len(have) > maxLeaseID {
		have = ""
	}
	if !isLogin(name) || have == "" && !job {
		return s.open(c, name, 0)
	}
	if have != "" {
		for key, e := range s.entries {
			if key.workload == c.key && key.name == name && e.lease() == have {
				return s.open(c, name, key.private)
			}
		}
	}
	s.privates++
	e, err := s.open(c, name, s.privates)
	if err == nil {
		e.job, e.claimed = job, have
	}
	return e, err
}

// spent returns the leases of the workload's finished jobs, oldest first, if next is a job that needs a login.
func (s *Store) spent(next *entry) (leases []string) {
	if !next.job || next.lease() != "" {
		return nil
	}
	var finished []*entry
	inUse := map[string]bool{"": true}
	for key, e := range s.entries {
		switch {
		case key.workload != next.workload || key.name != next.name:
		case e.job && e.idle():
			finished = append(finished, e)
		default:
			inUse[e.lease()], inUse[e.previous] = true, true
		}
	}
	slices.SortFunc(finished, func(a, b *entry) int {
		return cmp.Or(a.used.Compare(b.used), cmp.Compare(a.private, b.private))
	})
	for i, e := range finished {
		leases = append(leases, e.previous, e.lease())
		if i < len(finished)-maxFinished {
			s.drop(e)
		}
	}
	return slices.DeleteFunc(leases, func(id string) bool { return inUse[id] })
}
