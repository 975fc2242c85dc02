package secrets

import "slices"

// A workload that follows a secret asks once. After a refusal its agent only watches the name, and asks again when the
// member announces a change. This file remembers such refusals, because countersign check would otherwise not know that
// the workload is still waiting.

// maxWaiting bounds the refusals that are remembered for one stream.
const maxWaiting = 64

// noteWaiting remembers that a follower was refused. The agent reads each name once more after its watch has begun, so
// it does not matter that the first refusal comes before that.
func (x *watchers) noteWaiting(name string, p Principal) {
	x.mu.Lock()
	defer x.mu.Unlock()

	for _, w := range x.byAgent[p.Agent] {
		if w.names[name] && len(w.waiting) < maxWaiting {
			w.waiting[name] = &p
		}
	}
}

func (x *watchers) waitingFor(name string) (all []*Principal) {
	x.mu.Lock()
	defer x.mu.Unlock()

	for w := range x.byName[name] {
		if p := w.waiting[name]; p != nil {
			all = append(all, p)
		}
	}
	return all
}

// IsWaiting reports whether a workload with these IDs was refused a secret, and its agent is still watching that secret
// at this member. It does not tell whether the workload would get the secret now.
func (s *Service) IsWaiting(ids []string, name string) bool {
	return slices.ContainsFunc(s.watchers.waitingFor(name), func(p *Principal) bool {
		if !slices.Equal(p.IDs, ids) {
			return false
		}

		// A workload that gets other IDs asks again without any announcement.
		current, err := p.Still()
		return err == nil && slices.Equal(current, ids)
	})
}
