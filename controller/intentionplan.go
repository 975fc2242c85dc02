package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// namespaceQuota is how many denies one namespace may have, and how many other rules. They are counted apart, so that
// allows never leave an emergency deny without room.
const namespaceQuota = 200

// pass is one reconciliation of a namespace.
type pass struct {
	*intentions
	namespace string
	began     time.Time
	page      *rulePage
	rules     ruleSet   // what the members hold
	names     *naming   // nil: it could not be read
	wishes    []*wish   // the oldest first
	next      time.Time // when to come back without an event; zero: never
}

// wish is one resource in a pass, with its rules.
type wish struct {
	name    string
	obj     *v1alpha1.Intention   // shared with the cache; nil: it is gone
	to      identity.Pattern      // empty: it cannot be resolved
	want    *identity.Intention   // nil: the resource is ending or invalid
	expired bool                  // want has ended
	have    []*identity.Intention // more than one while a deny is replaced, or after a lost answer
	err     error                 // why want is not made
	held    bool                  // want is a valid allow that waits for a rejected deny, as err says
	current bool                  // the API server has confirmed obj
	unseen  bool                  // obj is nil, but no deletion was seen: after a restore it may be yet to come
	lost    []*identity.Intention // those of have whose destination is another namespace's now
}

func (w *wish) ending() bool { return w.obj == nil || !w.obj.DeletionTimestamp.IsZero() }

// find returns the first of the resource's rules that f accepts, or nil.
func (w *wish) find(f func(*identity.Intention) bool) *identity.Intention {
	if i := slices.IndexFunc(w.have, f); i >= 0 {
		return w.have[i]
	}
	return nil
}

// made returns the stored rule that equals want, or nil.
func (w *wish) made() *identity.Intention {
	return w.find(func(r *identity.Intention) bool { return w.want != nil && sameRule(r, w.want) })
}

// pending reports whether want has yet to be written.
func (w *wish) pending() bool { return w.want != nil && !w.expired && w.err == nil && w.made() == nil }

// surplus reports whether one of the resource's rules must go.
func (w *wish) surplus(r *identity.Intention) bool {
	switch {
	case slices.Contains(w.lost, r):
		return true
	case w.held && stillAllows(w.want, r):
		return false
	case w.unseen, w.err != nil:
		return !denies(r) && r != w.made() // fail closed
	case w.ending():
		return true
	case w.want == nil, w.pending():
		return false
	}
	return r != w.made() // a rule that merely expires is left to the members, because this clock may be wrong
}

func (p *pass) comeBack(at time.Time) {
	if !at.IsZero() && (p.next.IsZero() || at.Before(p.next)) {
		p.next = at
	}
}

// run brings the namespace's rules to the desired state. Its error is no fault of any resource.
func (p *pass) run(ctx context.Context, resources []v1alpha1.Intention) (err error) {
	p.page, p.rules, err = p.book.open(ctx, p.namespace)
	p.collect(resources)
	if err == nil {
		if p.names, err = p.naming(ctx); err == nil {
			p.resolve()
			p.applyQuota()
			err = p.write(ctx)
		} else if werr := p.removeSurplus(ctx, false); werr != nil { // deleting an allow depends on nothing
			err = werr
		}
	}
	known := p.rules
	if err != nil && !errors.Is(err, errBehind) {
		known = nil
	}
	p.book.close(p.namespace, known, len(resources))
	return err
}

// collect pairs resources and rules.
func (p *pass) collect(resources []v1alpha1.Intention) {
	byName := map[string]*wish{}
	for i := range resources {
		byName[resources[i].Name] = &wish{name: resources[i].Name, obj: &resources[i]}
	}
	p.wishes = slices.SortedFunc(maps.Values(byName), func(a, b *wish) int {
		return cmp.Or(a.obj.CreationTimestamp.Compare(b.obj.CreationTimestamp.Time), cmp.Compare(a.name, b.name))
	})
	maps.DeleteFunc(p.page.refusals, func(name string, _ *refusal) bool { return byName[name] == nil })
	for _, id := range slices.Sorted(maps.Keys(p.rules)) {
		_, name, _ := p.book.resourceOf(p.rules[id])
		if byName[name] == nil {
			byName[name] = &wish{name: name, unseen: !p.page.seen[name]}
			p.wishes = append(p.wishes, byName[name])
		}
		byName[name].have = append(byName[name].have, p.rules[id])
	}
	for _, w := range p.wishes {
		if _, known := p.page.seen[w.name]; !known && w.unseen && w.find(denies) != nil {
			p.cfg.Log.Warn("a deny intention is still enforced although its Intention resource is missing; apply the "+
				"resource again, or run: `countersign intention delete INTENTION-ID`",
				"namespace", p.namespace, "name", w.name, "intention", w.find(denies).ID)
		}
		p.page.seen[w.name] = !w.unseen
	}
	if p.rules != nil {
		maps.DeleteFunc(p.page.seen, func(name string, _ bool) bool { return byName[name] == nil })
	}
}

// resolve works out the rule of each resource.
func (p *pass) resolve() {
	targets := map[identity.Pattern]bool{}
	for _, w := range p.wishes {
		if !w.ending() {
			if w.to, w.err = p.names.destinationOf(w.obj); w.err == nil {
				targets[w.to] = true
			}
		}
		for _, r := range w.have {
			targets[r.To] = true
		}
	}
	// Follow the entries before reading them, or a change in between would be missed.
	p.book.follow(p.namespace, targets)
	verdicts := map[identity.Pattern]*verdict{}
	for to := range targets {
		verdicts[to] = p.book.judge(p.page, p.names, to)
	}
	for _, w := range p.wishes {
		for _, r := range w.have {
			if verdicts[r.To].lost {
				w.lost = append(w.lost, r)
			}
		}
		if w.to == "" {
			continue
		}
		v := verdicts[w.to]
		if v.err == nil || v.shared {
			w.want, w.err = p.names.ruleOf(w.obj, w.to)
		}
		// A namespace that keeps its rules for an ID that became shared must still be able to shut a caller out.
		if w.want == nil || !denies(w.want) || !p.governs(w.to, verdicts) {
			w.err = cmp.Or(v.err, w.err)
		}
		w.expired = w.want != nil && w.want.Expired(p.began)
	}
}

// governs reports whether the namespace has an enforced rule for all of a destination that it now shares with others.
func (p *pass) governs(to identity.Pattern, verdicts map[identity.Pattern]*verdict) bool {
	for _, r := range p.rules {
		if verdicts[r.To].shared && !r.Shadow && r.To.Matches(string(to)) {
			return true
		}
	}
	return false
}

// applyQuota refuses the youngest resources that have no room. One that has a rule never loses it to another.
func (p *pass) applyQuota() {
	used := map[bool]int{} // by whether they deny
	var asking []*wish
	for _, w := range p.wishes {
		kept := w.find(func(r *identity.Intention) bool { return !w.surplus(r) })
		if kept != nil {
			used[denies(kept)]++
		}
		if w.pending() && (kept == nil || denies(kept) != denies(w.want)) {
			asking = append(asking, w)
		}
	}
	for _, w := range asking {
		if used[denies(w.want)]++; used[denies(w.want)] > p.quota {
			w.err = fmt.Errorf(
				"%w: namespace %s has reached its quota of %d Intentions (deny Intentions have a separate quota of "+
					"the same size). Delete an Intention, or combine several by using an ID prefix",
				identity.ErrInvalid, p.namespace, p.quota)
		}
	}
}
