package controller

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

// namespaceQuota is how many denies one namespace may have, and how many other rules. They are counted apart, so that
// allows never leave an emergency deny without room.
const namespaceQuota = 200

// situation is everything that the wanted rules of a namespace depend on.
type situation struct {
	namespace string
	wishes    []*wish                       // the oldest first
	verdicts  map[identity.Pattern]*verdict // on the destination of every resource and every stored rule
	names     *naming
	refused   func(*identity.Intention) error // why the members do not take a rule; nil: they may
	quota     int
	now       time.Time
}

// wanted is the state that a namespace's rules must reach.
type wanted struct {
	situation
	// rules holds the rules of each resource. One that is already stored is the same pointer as in wish.have.
	rules map[*wish][]*identity.Intention
	// rejected says why a resource does not get the rule that it asks for.
	rejected map[*wish]error

	all       []*identity.Intention // the values of rules
	stored    []*identity.Intention // the allows that are in force on the namespace's own or shared destinations
	missing   []*wish               // the deny resources whose calls no rule of theirs denies
	overQuota map[*wish]bool
	carried   int // how many new rules carry on the rules of other versions or resources
}

// wantedRules decides which rules a namespace must have. It is a pure function, and changes none of its input.
//
// An accepted resource gets exactly its rule. A rejected one must open nothing and cut nothing: it keeps the denies
// that it might replace, and those calls of the stored allows that it still allows.
func wantedRules(s situation) *wanted {
	d := &wanted{
		situation: s, rules: map[*wish][]*identity.Intention{}, rejected: map[*wish]error{},
		overQuota: map[*wish]bool{},
	}
	for _, w := range d.wishes {
		for _, r := range w.have {
			if allows(r) && !r.Expired(d.now) && d.mayStay(r) {
				d.stored = append(d.stored, r)
			}
		}
	}

	for _, w := range d.wishes {
		d.rejected[w] = d.objection(w)
	}
	d.applyQuota()
	d.holdForMissingDenies()

	for _, w := range d.wishes {
		// A rule that merely expires is left to the members, because this clock may be wrong.
		if made := w.made(); d.accepted(w) && (made != nil || !w.expired) {
			d.add(w, cmp.Or(made, w.want))
		}
	}
	d.keepOwn()
	d.carryOnDenies()
	d.carryOnAllows()
	return d
}

func (d *wanted) accepted(w *wish) bool { return w.want != nil && d.rejected[w] == nil }

// isNew reports whether a resource is accepted so far, and its rule has yet to be written.
func (d *wanted) isNew(w *wish) bool { return d.accepted(w) && !w.expired && w.made() == nil }

func (d *wanted) add(w *wish, r *identity.Intention) {
	d.rules[w], d.all = append(d.rules[w], r), append(d.all, r)
}

// mayStay reports whether the namespace may go on having a rule for its destination.
func (d *wanted) mayStay(r *identity.Intention) bool {
	if denies(r) {
		return !d.verdicts[r.To].lost
	}
	return d.verdicts[r.To].permitsAllows()
}

// opensNothing reports whether a stored allow covers a new one.
func (d *wanted) opensNothing(r *identity.Intention) bool {
	return allows(r) && slices.ContainsFunc(d.stored, func(old *identity.Intention) bool { return stillAllows(old, r) })
}

// objection says why a resource, taken alone, cannot have its rule.
func (d *wanted) objection(w *wish) error {
	switch made := w.made(); {
	case w.want == nil:
		return w.fault
	case made != nil && d.mayStay(made):
		return nil
	case w.fault != nil && (!d.mayStay(w.want) || !d.opensNothing(w.want)):
		return w.fault
	case w.expired:
		return nil
	}
	return d.refused(w.want)
}

// applyQuota rejects the resources that have no room. It counts the final state, so a deleted resource takes none. One
// that has a rule never loses its place to another, and passes it on when it is renamed. The others go by their age.
func (d *wanted) applyQuota() {
	var leaving []*identity.Intention
	for _, w := range d.wishes {
		if w.ending() {
			leaving = append(leaving, w.have...)
		}
	}

	used := map[bool]int{} // by whether they deny
	var edited, renamed, others []*wish
	for _, w := range d.wishes {
		sameKind := func(r *identity.Intention) bool { return denies(r) == denies(w.want) }
		replaces := func(r *identity.Intention) bool { return supersedes(w.want, r) }
		switch {
		case w.unseen && w.find(denies) != nil:
			used[true]++
		case w.ending():
		case !d.isNew(w):
			if len(w.have) > 0 {
				used[denies(cmp.Or(w.made(), w.have[0]))]++
			}
		case w.find(sameKind) != nil:
			edited = append(edited, w)
		case slices.ContainsFunc(leaving, replaces):
			renamed = append(renamed, w)
		default:
			others = append(others, w)
		}
	}

	for _, w := range slices.Concat(edited, renamed, others) {
		used[denies(w.want)]++
		if used[denies(w.want)] > d.quota {
			d.overQuota[w] = true
			d.rejected[w] = fmt.Errorf(
				"%w: namespace %s has reached its quota of %d Intentions (deny Intentions have a separate quota of "+
					"the same size). Delete an Intention, or combine several by using an ID prefix",
				identity.ErrInvalid, d.namespace, d.quota)
		}
	}
}

// holdForMissingDenies rejects the changes that could open a call which a rejected deny was meant to deny. "All but
// this one" must not become "all" by a typing error.
func (d *wanted) holdForMissingDenies() {
	for _, w := range d.wishes {
		if d.rejected[w] == nil || w.expired || w.obj.Spec.Shadow || w.obj.Spec.Action != string(identity.Deny) {
			continue
		}
		if w.find(func(r *identity.Intention) bool { return d.mayStay(r) && stillDenies(r, w.want) }) == nil {
			d.missing = append(d.missing, w)
		}
	}

	for _, w := range d.wishes {
		if !d.isNew(w) {
			continue
		}
		deny := d.missingFor(w.to)
		if deny == nil {
			continue
		}
		widens := allows(w.want) && !d.opensNothing(w.want)
		if widens || liftsSooner(w.want, w.twin(w.want)) {
			d.rejected[w] = fmt.Errorf("%w: this %s Intention is on hold, because the deny Intention %s for the same "+
				"destination could not be applied. Correct or delete that deny Intention",
				errConflict, w.want.Action, deny.name)
		}
	}
}

// missingFor returns a missing deny that concerns a destination, or nil. One whose own destination cannot be resolved
// may have been meant for any.
func (d *wanted) missingFor(to identity.Pattern) *wish {
	for _, w := range d.missing {
		if w.to == "" || intention.Overlap(w.to, to) {
			return w
		}
	}
	return nil
}

// heirOf returns a missing deny that may be meant to replace a stored one, or nil. A destination that does not belong
// to the namespace may be a mistyped ID, so such a deny counts for every deny of the same callers.
func (d *wanted) heirOf(r *identity.Intention) *wish {
	if w := d.missingFor(r.To); w != nil {
		return w
	}
	for _, w := range d.missing {
		if !d.verdicts[w.to].permitsAllows() && (w.want == nil || intention.Overlap(w.want.From, r.From)) {
			return w
		}
	}
	return nil
}

// keepOwn lets each rejected resource keep its denies, and the allows that it still covers. The denies of an unseen
// resource stay too.
func (d *wanted) keepOwn() {
	for _, w := range d.wishes {
		if d.rejected[w] == nil && !w.unseen {
			continue
		}
		for _, r := range w.have {
			if d.mayStay(r) && (denies(r) || stillAllows(w.allowed, r)) {
				d.add(w, r)
			}
		}
	}
}

// isCovered reports whether a wanted rule makes r superfluous.
func (d *wanted) isCovered(r *identity.Intention) bool {
	return slices.ContainsFunc(d.all, func(other *identity.Intention) bool { return supersedes(other, r) })
}

// carryOnDenies keeps the denies that a missing deny may be meant to replace. They pass to the missing deny's resource.
// Their own may be gone, and after a restart nothing would say when they can be deleted.
func (d *wanted) carryOnDenies() {
	for _, w := range d.wishes {
		for _, r := range w.have {
			if !denies(r) || r.Expired(d.now) || !d.mayStay(r) {
				continue
			}
			if heir := d.heirOf(r); heir != nil && !d.isCovered(r) && !d.carryOn(heir, r) {
				d.add(w, r)
			}
		}
	}
}

// carryOnAllows keeps the calls that a withdrawn allow has in common with a rejected resource. They work now, and the
// resources go on allowing them.
func (d *wanted) carryOnAllows() {
	for _, w := range d.wishes {
		for _, r := range w.have {
			if !slices.Contains(d.stored, r) || d.isCovered(r) {
				continue
			}
			for _, heir := range d.wishes {
				if d.rejected[heir] == nil || heir.allowed == nil {
					continue
				}
				part := intention.Intersect(r, heir.allowed)
				if part == nil || part.Expired(d.now) || !d.mayStay(part) || d.isCovered(part) {
					continue
				}
				carried := !d.overQuota[heir] && d.carryOn(heir, part)
				if !carried && stillAllows(heir.allowed, r) && !d.isReplaced(w, r) {
					d.add(w, r)
				}
			}
		}
	}
}

// isReplaced reports whether a resource's stored rule is going to be updated.
func (d *wanted) isReplaced(w *wish, r *identity.Intention) bool {
	return slices.ContainsFunc(d.rules[w], func(next *identity.Intention) bool { return areTwins(next, r) })
}

// carryOn gives a rejected resource a copy of a rule. It reports false if the copy cannot be stored.
func (d *wanted) carryOn(heir *wish, r *identity.Intention) bool {
	next, err := d.names.normalize(identity.Intention{
		From: r.From, To: r.To, Action: r.Action, Ports: r.Ports, HTTP: r.HTTP, Note: r.Note, ExpiresAt: r.ExpiresAt,
		ManagedBy: ruleOwner(d.names.cluster, d.namespace, heir.name),
	})
	if err != nil || d.refused(next) != nil || d.carried >= d.quota {
		return false
	}

	// The members take no twins. The copy is not covered, so it lasts longer than its twin.
	d.rules[heir] = slices.DeleteFunc(d.rules[heir], func(old *identity.Intention) bool { return areTwins(old, next) })
	d.add(heir, next)
	d.carried++
	return true
}
