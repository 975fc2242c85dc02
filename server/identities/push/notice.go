package push

import nodev1 "countersign.io/countersign/api/node/v1"

// notifyChanged posts the verdicts on changed workloads, by handle. If a workload has an unsent notice, the one that
// takes more wins. Of two lists of ended SVIDs the later one wins, because it covers all that the workload holds.
func (s *Session) notifyChanged(verdicts map[uint64]verdict) {
	s.post(func(m *mail) {
		if m.changed == nil {
			m.changed = map[uint64]verdict{}
		}

		for handle, v := range verdicts {
			unsent := m.changed[handle]
			v.strict = v.strict || unsent.strict
			if len(v.ended) == 0 {
				v.ended = unsent.ended
			}
			m.changed[handle] = v
		}
	})
}

// notices returns the messages about the changed workloads.
//
// A loss is a strict notice with an addition, because the agent falls back on the strict notice if another SVID takes
// over an ended one's hint. A member cannot know that, because the entry is gone and its digest does not show the hint.
func (m *mail) notices() (all []*nodev1.Changed) {
	var c *nodev1.Changed
	room := 0
	for _, handle := range handles(m.changed) {
		if room <= 0 {
			c, room = &nodev1.Changed{}, maxHandles
			all = append(all, c)
		}

		c.Handles = append(c.Handles, handle)
		room--
		switch v := m.changed[handle]; {
		case v.harmless():
			c.Harmless = append(c.Harmless, handle)
		case !v.strict:
			c.Losses = append(c.Losses, &nodev1.Changed_Loss{Handle: handle, Entries: v.ended})
			room -= len(v.ended)
		}
	}
	return all
}
