package presence

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// Machines that were cloned with their agent's key are one agent on record, and several processes with a bundle each.

// maxNamedCopies is how many of them a finding names.
const maxNamedCopies = 10

// combine fills in the parties. The reports about one process are merged. Then a party has only what all its connected
// processes have, and holds what any of them holds.
func (c *Result) combine() {
	type process struct{ id, instance string }
	processes := map[process]livesvids.Party{}
	for _, r := range c.Reports {
		for _, p := range r.Parties {
			key := process{p.ID, p.Instance}
			if old, ok := processes[key]; ok {
				p = old.Merge(p)
			}
			processes[key] = p
		}
	}
	for _, p := range processes {
		old, ok := c.Parties[p.ID]
		if !ok {
			c.Parties[p.ID] = p
			continue
		}
		all := old.Merge(p)
		// An older member reports no instance, so its report may be about either process.
		if old.Connected && p.Connected && old.Instance != "" && p.Instance != "" {
			all.Sequence, all.SVIDs = min(old.Sequence, p.Sequence), old.SVIDs+p.SVIDs
			if c.copies == nil {
				c.copies = map[string][]string{}
			}
			if c.copies[p.ID] == nil {
				c.copies[p.ID] = []string{machineOf(old)}
			}
			c.copies[p.ID] = append(c.copies[p.ID], machineOf(p))
		}
		if all.Connected {
			all.Instance = cmp.Or(old.Instance, p.Instance)
		}
		c.Parties[p.ID] = all
	}
}

func machineOf(p livesvids.Party) string {
	return cmp.Or(p.Hostname, "a machine") + " at " + cmp.Or(p.Address, "an unknown address")
}

// examineCopies reports the agents that had several processes in both censuses. One alone may have met a restart.
func examineCopies(x *checks.Report, first, second Result) {
	for _, id := range slices.Sorted(maps.Keys(second.copies)) {
		if first.copies[id] == nil {
			continue
		}
		machines := slices.Sorted(slices.Values(second.copies[id]))
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Agent(id),
			Problem: fmt.Sprintf("%d processes use this agent's identity, for example because a machine was cloned "+
				"with the agent's key. They run on %s",
				len(machines), strings.Join(machines[:min(len(machines), maxNamedCopies)], ", ")),
			Remedy: "remove key_file from the machine image. On each machine, stop the agent, delete its key_file " +
				"and state_dir, and give it its own join token or credential. Then run: `countersign agent evict " +
				shellword.Quote(id) + "`",
			Command: "countersign agent show " + id,
		})
	}
}
