package agent

import (
	"fmt"
	"slices"
)

// Notes say what an operator should know though the agent is ready.
func (a *Agent) Notes() (notes []string) {
	a.kept.mu.Lock()
	notes = slices.DeleteFunc([]string{a.kept.why, a.kept.lost}, func(s string) bool { return s == "" })
	a.kept.mu.Unlock()
	if n := a.clock.note(); n != "" {
		notes = append(notes, n)
	}
	if u := a.saves.summary.Load(); u != nil {
		notes = append(notes, fmt.Sprintf("%d files of the state folder could not be written, and are tried again: "+
			"until then a restart may not find its SVIDs: %v", u.files, u.why))
	}
	a.cache.mu.Lock()
	if n, why := a.cache.countLate(); n > 0 {
		notes = append(notes, fmt.Sprintf("%d pods' SVIDs cannot be renewed now and are served until they end, for "+
			"the pods' tokens are not good at this time: are this node's kubelet and its API server up? %s", n, why))
	}
	a.cache.mu.Unlock()
	return notes
}
