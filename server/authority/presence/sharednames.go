package presence

import (
	"fmt"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/audit/nodenames"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// maxSharedNames limits the notices, because too many findings of one check cause a warning.
const maxSharedNames = 5

// examineSharedNames reports the agents that a rebuilt machine may have left behind. An agent can choose its name, so
// only an admin can decide whether two agents are the same machine.
//
// One of the two must have joined with a token. Other agents share names routinely, as after the renewal of a
// certificate, or as nodes of two Kubernetes clusters.
func examineSharedNames(x *checks.Report, c Result, agents []identity.Agent) {
	latest := map[string]identity.Agent{}
	for _, a := range agents {
		name := nodenames.Listed(&a)
		other, taken := latest[name]
		if name != "" && (!taken || attestedLater(a, other)) {
			latest[name] = a
		}
	}

	found := 0
	for _, a := range agents {
		name := nodenames.Listed(&a)
		later, named := latest[name]
		byToken := a.Kind == node.KindJoin || later.Kind == node.KindJoin
		if !named || later.ID == a.ID || !byToken {
			continue
		}
		found++
		if found > maxSharedNames {
			continue
		}

		state := "can still get SVIDs"
		if c.Parties[a.ID].Connected {
			state = "is still connected"
		}
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Agent(a.ID),
			Problem:  fmt.Sprintf("the later agent %s is also named %q, and this agent %s", later.ID, name, state),
			Remedy: "if they are two machines, no action is needed. If the later agent has replaced this one, run: " +
				"`countersign agent evict " + shellword.Quote(a.ID) + "`",
			Command: "countersign agent show " + a.ID,
		})
	}

	if more := found - maxSharedNames; more > 0 {
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.General("agents"),
			Problem:  prose.Count(more, "more agent has", "more agents have") + " the name of a later agent",
			Remedy:   "if their machines were rebuilt, evict the earlier agents",
			Command:  "countersign agent list",
		})
	}
}

// attestedLater uses the revision only for a tie, because an old agent's record can be written again.
func attestedLater(a, b identity.Agent) bool {
	return a.AttestedAt.After(b.AttestedAt) || (a.AttestedAt.Equal(b.AttestedAt) && a.Revision > b.Revision)
}
