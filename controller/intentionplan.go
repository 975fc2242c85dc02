package controller

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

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

	verdicts map[identity.Pattern]*verdict
	todo     [steps][]ruleChange // as of the last plan
	crowded  []ruleChange        // the resources' own rules for which there was no room in this pass
}

// wish is one resource in a pass, with its rules.
type wish struct {
	name    string
	obj     *v1alpha1.Intention   // shared with the cache; nil: it is gone
	to      identity.Pattern      // empty: it cannot be resolved
	want    *identity.Intention   // nil: the resource is ending or invalid
	allowed *identity.Intention   // the calls that the resource allows, even if it is invalid; nil: none
	expired bool                  // want has ended
	fault   error                 // the resource is invalid, or its destination is not the namespace's own
	err     error                 // for the status: fault, or why the last plan has rejected the resource
	have    []*identity.Intention // more than one while a rule is replaced, or while the resource is rejected
	current bool                  // the API server has confirmed obj
	unseen  bool                  // obj is nil, but no deletion was seen: after a restore it may be yet to come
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

// twin returns the stored rule that an update can turn into r, or nil. The members accept a twin only beside an expired
// one, so of several it must be the one that lasts longest.
func (w *wish) twin(r *identity.Intention) (found *identity.Intention) {
	for _, old := range w.have {
		if areTwins(old, r) && (found == nil || intention.LastsAsLong(old, found)) {
			found = old
		}
	}
	return found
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
			err = p.write(ctx)
		} else if werr := p.withdrawUnresolved(ctx); werr != nil {
			err = werr
		}
	}
	p.awaitRefusals()
	known := p.rules
	if err != nil && !errors.Is(err, errBehind) {
		known = nil
	}
	p.book.close(p.namespace, known, len(resources))
	return err
}

// awaitRefusals comes back when a refused rule may be offered again. It forgets those that are not offered again.
func (p *pass) awaitRefusals() {
	for key, last := range p.page.refusals {
		if p.began.Before(last.until) {
			p.comeBack(last.until)
		} else if p.began.Sub(last.until) > refusedMost {
			delete(p.page.refusals, key)
		}
	}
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
			if w.to, w.fault = p.names.destinationOf(w.obj); w.fault == nil {
				targets[w.to] = true
			}
		}
		for _, r := range w.have {
			targets[r.To] = true
		}
	}
	// Follow the entries before reading them, or a change in between would be missed.
	p.book.follow(p.namespace, targets)
	p.verdicts = map[identity.Pattern]*verdict{}
	for to := range targets {
		p.verdicts[to] = p.book.judge(p.page, p.names, to)
	}
	for _, w := range p.wishes {
		if w.to == "" {
			continue
		}
		w.want, w.fault = p.names.ruleOf(w.obj, w.to)
		if allows(w.want) {
			w.allowed = w.want
		} else if w.want == nil {
			w.allowed = p.names.allowedByInvalid(w.obj, w.to)
		}
		// A namespace that keeps its rules for an ID that became shared must still be able to shut a caller out.
		if v := p.verdicts[w.to]; !denies(w.want) || !v.shared || !p.governs(w.to) {
			w.fault = cmp.Or(v.err, w.fault)
		}
		w.expired = w.want != nil && w.want.Expired(p.began)
	}
}

// governs reports whether the namespace has an enforced rule for all of a destination that it now shares with others.
func (p *pass) governs(to identity.Pattern) bool {
	for _, r := range p.rules {
		if p.verdicts[r.To].shared && !r.Shadow && r.To.Matches(string(to)) {
			return true
		}
	}
	return false
}
