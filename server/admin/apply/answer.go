package apply

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/view"
)

// describe copies the report of a checked change into the answer, and marks the warnings that are accepted.
func (x *run) describe(c *change) {
	r := &c.write.Report
	r.Warnings = slices.DeleteFunc(slices.Concat(c.own, r.Warnings), func(w effects.Warning) bool {
		return w.Name == warning.Managed // the caller is that manager
	})
	for i, w := range r.Warnings {
		r.Warnings[i].Accepted = slices.Contains(c.accepts, string(w.Name)) ||
			slices.ContainsFunc(w.Concerns, func(id string) bool {
				return slices.Contains(x.entryAccepts[id], string(w.Name))
			})
	}
	r.Accept(x.accepts)
	c.details = append(c.details, r.AcceptedSideEffects()...)

	all := r.Response()
	c.Gains, c.Losses, c.Warnings, c.NamedWarnings = all.Gains, all.Losses, all.Warnings, all.NamedWarnings
}

// countBlocking returns how many warnings stop a strict change.
func (x *run) countBlocking() (n int) {
	count := func(warnings []*adminv1.Warning) {
		for _, w := range warnings {
			if w.Blocks {
				n++
			}
		}
	}
	count(x.warnings)
	for _, c := range x.changes {
		count(c.NamedWarnings)
	}
	return n
}

// refuseSideEffects returns an error if a change would open access that the files do not ask for. The answer has the
// warnings that say what. A diff only shows them.
func (x *run) refuseSideEffects() error {
	var names []string
	for _, c := range x.changes {
		for _, w := range c.NamedWarnings {
			if w.Refuses && w.Blocks && !slices.Contains(names, w.Name) {
				names = append(names, w.Name)
			}
		}
	}
	if len(names) == 0 || x.lenient {
		return nil
	}

	list, flag := strings.Join(names, ","), ""
	if x.acceptsByFlag {
		flag = ", or repeat the command with --accept " + list
	}
	return fmt.Errorf("%w: %w, as the warnings named %s explain. To apply the files anyway, add "+
		"\"accept: [%[3]s]\" to those records%s", identity.ErrPrecondition, errcode.ErrSideEffect, list, flag)
}

// answer returns the faults or the changes; nil if err says it all.
func (x *run) answer(err error) *adminv1.ApplyResponse {
	if x.revision == 0 {
		x.forgetNewKeys()
	}
	if len(x.faults) > 0 {
		return &adminv1.ApplyResponse{Faults: x.faults}
	}
	byStrict := x.options.Strict && errors.Is(err, identity.ErrPrecondition)
	if err != nil && !byStrict && !errors.Is(err, errcode.ErrSideEffect) {
		return nil
	}
	out := &adminv1.ApplyResponse{
		NamedWarnings: x.warnings, Unchanged: uint32(x.unchanged), Revision: x.revision,
		Unlisted: x.unlisted, UnlistedKnown: x.options.Unlisted,
	}
	slices.SortStableFunc(out.Unlisted, func(a, b *adminv1.UnlistedRecord) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Name, b.Name))
	})
	for _, c := range x.changes {
		if x.revision != 0 {
			c.Key = c.key
		}
		out.Changes = append(out.Changes, c.RecordChange)
	}
	return out
}

// inUse says what the changes of a diff would cut. A reader may send records of any scope. Those outside the reader's
// own are left out, because their effects would show which selectors and intentions other teams' workloads have.
func (x *run) inUse(ctx context.Context) *adminv1.InUse {
	var changes []view.Change
	for _, c := range x.changes {
		if c.records.New == nil || x.sees(c.records.New) {
			changes = append(changes, c.records)
		}
	}
	return x.cfg.Planner.InUse(ctx, x.cfg.Writes.View(changes))
}

// randomKey matches the keys that a member chooses.
var randomKey = regexp.MustCompile(`[A-Z2-7]{26}`)

// forgetNewKeys names each new record by its place, in all texts. No record will have the key that was chosen for it,
// and another run would choose another.
func (x *run) forgetNewKeys() {
	places := map[string]string{}
	for _, c := range x.keyed {
		places[c.key] = cmp.Or(c.Place, "a new record")
	}
	replace := func(text string) string {
		return randomKey.ReplaceAllStringFunc(text, func(key string) string { return cmp.Or(places[key], key) })
	}
	replaceAll := func(lists ...[]string) {
		for _, list := range lists {
			for i := range list {
				list[i] = replace(list[i])
			}
		}
	}
	replaceAll(x.faults)
	for _, c := range x.changes {
		replaceAll(c.Gains, c.Losses, c.Warnings)
		c.Refusal = replace(c.Refusal)
		for _, w := range c.NamedWarnings {
			w.Text = replace(w.Text)
		}
	}
}
