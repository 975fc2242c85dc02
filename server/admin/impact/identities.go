package impact

import (
	"context"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/change/view"
)

// loss says that the holders of a SPIFFE ID, or some of them, lose it.
type loss struct {
	// instead has the IDs that they have afterwards, the default first. If the holders differ in that, it describes one
	// of them, and preferably one that is left without any ID.
	instead []string
	cause   string // completes "because"
	// uncertain says that the ID's calls and secrets may belong to a workload that keeps it.
	uncertain bool

	// These describe the running workloads that lose the ID.
	example   []identity.Selector
	visible   uint32 // how many of them the caller may see
	mayRetain bool   // a label that the members do not know yet could let them keep it
}

// judgeWorkloads finds the IDs that running workloads would lose.
func (a *assessment) judgeWorkloads(ctx context.Context, lists [][]identity.Selector) {
	if len(lists) == 0 {
		return
	}
	req := &memberv1.OwnUsesRequest{}
	for _, sel := range lists {
		req.Workloads = append(req.Workloads, &memberv1.SelectorList{Selectors: api.SelectorsToWire(sel)})
	}

	unwatched, undecided := a.entriesWithUnwatchedFacts(), 0
	a.ask(ctx, req, func(part *usesPart) {
		for _, workload := range part.Workloads {
			sel := selectorsOf(workload)
			if decided := a.judgeWorkload(sel, unwatched); !decided && a.report.seesWorkload(sel) {
				undecided++
			}
		}
	})
	if undecided > 0 {
		a.report.addGap(prose.Count(undecided, "running pod", "running pods") + " whose labels or owner could " +
			"matter, and are not known to this member")
	}

	for id, l := range a.losses {
		l.uncertain = l.mayRetain || a.kept[id] || a.hasOtherEntry(id, l.example)
		if l.visible > 0 {
			a.report.add(a.identityCut(id, l))
		}
	}
}

// judgeWorkload notes the IDs that one workload loses and keeps. It returns false if that depends on unknown facts.
func (a *assessment) judgeWorkload(sel []identity.Selector, unwatched *view.View) (decided bool) {
	isPod := identity.KubeClusterOf(sel) != ""
	sel, known := a.before.issuer.KnownFacts(sel)
	if !known && a.cfg.State.FactsMatter(sel) {
		return false
	}
	decided = !isPod || !slices.ContainsFunc(unwatched.Match(sel), unwatched.EntryChanged)

	// An error only explains why an ID is missing from the list.
	had, _ := a.before.issuer.Rehearse(sel)
	has, _ := a.after.issuer.Rehearse(sel)
	slices.Sort(had)
	for _, id := range slices.Compact(had) {
		if slices.Contains(has, id) {
			a.kept[id] = true
			continue
		}

		l := a.losses[id]
		if l == nil {
			l = &loss{instead: has, example: sel, cause: id + " would be withdrawn"}
			a.losses[id] = l
		} else if slices.Compare(has, l.instead) < 0 { // the order of the answers must not change the result
			l.instead, l.example = has, sel
		}
		l.mayRetain = l.mayRetain || !decided
		if a.report.seesID(id) || a.report.seesWorkload(sel) {
			l.visible++
		}
	}
	return decided
}

// entriesWithUnwatchedFacts returns a view that creates, without their facts, the new and changed entries that select
// on a fact which no stored entry selects on. Members do not keep such facts, so no pod seems to have them.
func (a *assessment) entriesWithUnwatchedFacts() *view.View {
	interests := a.cfg.State.Interests()
	var changes []view.Change
	for _, c := range a.after.Changes {
		old, next, _ := view.As[identity.Entry](c)
		if next == nil {
			continue
		}
		watched := interests[identity.KubeClusterOf(next.Selectors)]
		if slices.ContainsFunc(next.Selectors, func(s identity.Selector) bool { return !watches(watched, s) }) {
			wider := *next
			wider.Selectors = identity.WithoutFacts(next.Selectors)
			changes = append(changes, view.ChangeOf(old, &wider))
		}
	}
	return view.New(a.after.Before, changes...)
}

// watches reports whether the members can tell that a pod has a selector.
func watches(i identity.Interest, s identity.Selector) bool {
	switch s.Name() {
	case identity.SelectorPodLabel, identity.SelectorPodLabelKey:
		return slices.Contains(i.PodLabels, s.LabelKey())
	case identity.SelectorNSLabel, identity.SelectorNSLabelKey:
		return slices.Contains(i.NamespaceLabels, s.LabelKey())
	}
	return !s.Fact() || i.Owners
}

// hasOtherEntry reports whether an entry that stays may give the ID to workloads other than this one.
func (a *assessment) hasOtherEntry(id string, sel []identity.Selector) bool {
	return slices.ContainsFunc(a.after.EntriesGiving(identity.Pattern(id)), func(e *identity.Entry) bool {
		return !a.after.EntryChanged(e) && !e.Expired(a.now) && !a.after.Reaches(e, sel)
	})
}

func (a *assessment) identityCut(id string, l *loss) *cut {
	text := "identity " + id + " of " + prose.Count(l.visible, "running workload", "running workloads")
	switch {
	case len(l.instead) == 0:
		text += ", which would have no identity"
	case a.report.seesID(l.instead[0]):
		text += ", which would use " + l.instead[0]
	}
	return &adminv1.InUse_Cut{Kind: kindIdentity, Id: id, Workloads: l.visible, Uncertain: l.mayRetain, Text: text}
}

// lossOf returns how the change takes an ID from those who have used it, or nil if it does not.
func (a *assessment) lossOf(id string) *loss {
	l, known := a.losses[id]
	if !known && !a.kept[id] {
		l = a.lossWithoutWorkloads(id)
		a.losses[id] = l
	}
	return l
}

// lossWithoutWorkloads judges an ID of which the change reaches no running workload, by the records alone.
func (a *assessment) lossWithoutWorkloads(id string) *loss {
	parsed, err := spiffeid.FromString(id)
	if err != nil {
		return nil
	}
	if td := parsed.TrustDomain(); td != a.cfg.TrustDomain {
		if a.before.Federated(td.Name()) == nil || a.after.Federated(td.Name()) != nil {
			return nil
		}
		return &loss{cause: "the federation with " + td.Name() + " would be deleted"}
	}

	unexpired := func(e *identity.Entry) bool { return !e.Expired(a.now) }
	former := a.before.EntriesGiving(identity.Pattern(id))
	i := slices.IndexFunc(former, unexpired)
	if i < 0 || slices.ContainsFunc(a.after.EntriesGiving(identity.Pattern(id)), unexpired) {
		return nil
	}
	// The entry's selectors stand for its workloads, which may get the same ID by default.
	instead, _ := a.after.issuer.Rehearse(former[i].Selectors)
	if slices.Contains(instead, id) {
		return nil
	}
	return &loss{instead: instead, uncertain: true, cause: "no entry would issue " + id}
}
