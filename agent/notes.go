package agent

import (
	"fmt"

	"countersign.io/countersign/internal/text/prose"
)

// Notes say what an operator should know though the agent is ready.
func (a *Agent) Notes() (notes []string) {
	notes = append(a.keyFile.Problems(), a.memory.faults()...)
	if n := a.unusedCredential.Load(); n != nil {
		notes = append(notes, *n)
	}
	if n := a.skew.Note(a.clock.Read()); n != "" {
		notes = append(notes, n)
	}
	if files, why := a.store.Failures(); files > 0 {
		notes = append(notes, fmt.Sprintf("%s in the state directory could not be written (%v). The agent keeps "+
			"trying, but may lose SVIDs if it restarts now", prose.Count(files, "file", "files"), why))
	}
	if n, why := a.cache.LateTokens(); n > 0 {
		notes = append(notes, fmt.Sprintf("cannot renew the SVIDs of %s whose service account token has expired or "+
			"is not valid yet. The current SVIDs are served until they expire. Check this node's kubelet and its API "+
			"server. Cause: %s", prose.Count(n, "pod", "pods"), why))
	}
	return notes
}
