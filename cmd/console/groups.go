package console

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// A findingGroup is the findings of one check that say the same about different things.
type findingGroup struct {
	*adminv1.Finding // the first
	Others           []*adminv1.Finding
}

// groupFindings keeps the order of the first findings.
func groupFindings(all []*adminv1.Finding) (groups []*findingGroup) {
	byKey := map[[3]string]*findingGroup{}
	for _, f := range all {
		key := [3]string{f.Severity, f.Check, withoutNames(f.What)}
		if g := byKey[key]; g != nil {
			g.Others = append(g.Others, f)
			continue
		}
		byKey[key] = &findingGroup{Finding: f}
		groups = append(groups, byKey[key])
	}
	return groups
}

// withoutNames drops the words of a sentence that look like a name, a selector, a path, a number or a time.
func withoutNames(sentence string) string {
	return strings.Join(slices.DeleteFunc(strings.Fields(sentence), func(word string) bool {
		return strings.ContainsAny(strings.TrimSuffix(word, ":"), `0123456789/:"`)
	}), " ")
}

// A refusalGroup is the refusals of one caller that have the same cause and concern the same things.
type refusalGroup struct {
	*adminv1.Event        // the newest
	Times          uint64 // among the records that were read
	Caller         string // Who without a port, or the name of that agent
	Actions        []string
}

// Cause returns the first sentence of the reason. The rest is advice for the caller, which the linked record has.
func (g *refusalGroup) Cause() string {
	const longest = 160
	cause, _, _ := strings.Cut(reason(g.Event), ". ")
	if isAgentID(g.Who) { // the row names its caller already
		cause = strings.Replace(cause, "agent "+g.Who+" ", "the agent ", 1)
	}
	if letters := []rune(cause); len(letters) > longest {
		return string(letters[:longest]) + "…"
	}
	return cause
}

// callerOf leaves out the port of a caller that is known only by its address, because each attempt has another.
func callerOf(e *adminv1.Event) string {
	if from, err := netip.ParseAddrPort(e.Who); err == nil {
		return from.Addr().String()
	}
	return e.Who
}

// A refusalList is the newest groups of one kind.
type refusalList struct {
	Groups  []*refusalGroup
	More    int  // groups that did not fit
	Partial bool // older records were not read, perhaps because the other list's records used up the limit
}

// groupRefusals takes events that are sorted newest first.
func groupRefusals(events []*adminv1.Event, partial bool) refusalList {
	var groups []*refusalGroup
	byKey := map[string]*refusalGroup{}
	for _, e := range events {
		who := callerOf(e)
		if e.Action == "connect" { // the caller is only the agent that reported it
			who = ""
		}
		key := fmt.Sprintf("%q", []any{reason(e), who, e.Subjects, e.Workload})
		g := byKey[key]
		if g == nil {
			g = &refusalGroup{Event: e, Caller: callerOf(e)}
			byKey[key], groups = g, append(groups, g)
		}

		g.Times += max(e.Count, 1)
		if !slices.Contains(g.Actions, e.Action) {
			g.Actions = append(g.Actions, e.Action)
		}
	}
	shown := min(len(groups), overviewRows)
	return refusalList{Groups: groups[:shown], More: len(groups) - shown, Partial: partial}
}

// unmatched returns the selectors of a workload that no entry matched, or none for any other refusal.
func unmatched(reason string) (out []string) {
	sel, _ := identity.NoEntrySelectors(reason)
	for _, s := range sel {
		out = append(out, string(s))
	}
	return out
}
