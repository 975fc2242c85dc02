package failures

import (
	"context"
	"iter"
	"slices"
	"strings"
	"sync"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// Labels finds the entries whose workloads would be refused, because no agent has the labels that they select. Writing
// such an entry causes no warning, since entries often come before their machines.
type Labels struct {
	Entries func() iter.Seq[*identity.Entry]
	Agents  func() []identity.Agent // those that no ban covers
}

// Examine adds a notice for each of the first such entries, and one that counts the others.
func (l Labels) Examine(ctx context.Context, x *checks.Report) {
	agents := sync.OnceValue(l.agentsByLabel)
	var unmatched []*identity.Entry
	for e := range l.Entries() {
		labels := labelsOf(e.Selectors)
		namesAgent := slices.ContainsFunc(e.Selectors, func(s identity.Selector) bool { return s.Name() == "agent:id" })
		if len(labels) == 0 || namesAgent || e.Expired(x.Now) { // the check entries compares a named agent's labels
			continue
		}

		hasAll := func(of []identity.Selector) bool { return identity.Subset(labels, of) }
		if !slices.ContainsFunc(agents()[labels[0]], hasAll) {
			unmatched = append(unmatched, e)
		}
	}
	slices.SortFunc(unmatched, func(a, b *identity.Entry) int { return strings.Compare(a.ID, b.ID) })

	visible := 0
	for e := range checks.Each(ctx, x, unmatched, func(e *identity.Entry) any { return e }) {
		visible++
		if visible <= maxListed {
			x.Put(withoutAgent(e))
		}
	}
	countOthers(ctx, x, visible-maxListed, "more entry selects labels that no agent has",
		"more entries select labels that no agent has")
}

// agentsByLabel returns, for each label, the sorted labels of every agent that has it.
func (l Labels) agentsByLabel() map[identity.Selector][][]identity.Selector {
	all := map[identity.Selector][][]identity.Selector{}
	for _, a := range l.Agents() {
		labels := labelsOf(a.Selectors)
		for _, label := range labels {
			all[label] = append(all[label], labels)
		}
	}
	return all
}

func labelsOf(sel []identity.Selector) (labels []identity.Selector) {
	for _, s := range sel {
		if s.Name() == identity.SelectorAgentLabel {
			labels = append(labels, s)
		}
	}
	return identity.SortSelectors(labels)
}

func withoutAgent(e *identity.Entry) finding.Finding {
	var quoted []string
	for _, label := range labelsOf(e.Selectors) {
		quoted = append(quoted, quote(string(label)))
	}
	lacks := quoted[0]
	if len(quoted) > 1 {
		lacks = "all of " + strings.Join(quoted, ", ")
	}

	return finding.Finding{
		Severity: checks.Notice,
		Subject:  place.Entry(e.ID),
		Problem:  "no workload gets " + e.SPIFFEID + " from this entry, because no agent has " + lacks,
		Remedy: "no action is needed if the machine has yet to join. Otherwise, correct the entry's selector, or " +
			"join the machine again with that label (" + rejoinGuide + "). The agents' labels are in " +
			`"countersign agent list -o wide"`,
		Command: "countersign entry show " + e.ID,
	}
}
