package push

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	where "countersign.io/countersign/server/checks/place"
)

const maxNodeFaults = 8

// setNodeFaults keeps what an agent says that its node lacks. The agent chooses the text, so it is shortened. Without
// backticks, no part of it can pose as a suggested command.
func (s *Session) setNodeFaults(reported []string) {
	if s.proven != nil { // a sidecar has no node, and any pod could fill the check with warnings
		return
	}
	var faults []string
	for _, text := range reported[:min(len(reported), maxNodeFaults)] {
		faults = append(faults, strings.ReplaceAll(identity.Printable(fmt.Sprintf("%.500s", text)), "`", `"`))
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.nodeFaults = faults
}

// ExamineNodes adds a warning for each fault that connected agents have found on their nodes.
func (h *hub) ExamineNodes(x *checks.Report) {
	affected := map[string][]*Session{}
	h.mu.Lock()
	for _, all := range h.byAgent {
		if len(all) == 0 {
			continue
		}
		s := all[len(all)-1]
		s.mu.Lock()
		for _, fault := range s.nodeFaults {
			affected[fault] = append(affected[fault], s)
		}
		s.mu.Unlock()
	}
	h.mu.Unlock()
	for _, fault := range slices.Sorted(maps.Keys(affected)) {
		first := slices.MinFunc(affected[fault], func(a, b *Session) int { return cmp.Compare(a.agentID, b.agentID) })
		who := fmt.Sprintf("the agent on %q", cmp.Or(first.hostname, first.agentID))
		if more := len(affected[fault]) - 1; more > 0 {
			who += ", like " + prose.Count(more, "other agent", "other agents") + ","
		}
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  where.Agent(first.agentID),
			Problem:  who + " reports that it " + fault,
			Remedy: "fix this on the node, or correct the agent's configuration and restart it. The agent keeps " +
				"trying, and this warning clears when it succeeds",
			Command: "countersign agent show " + first.agentID,
		})
	}
}
