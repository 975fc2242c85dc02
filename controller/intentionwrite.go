package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	"k8s.io/apimachinery/pkg/util/validation"
	"sigs.k8s.io/controller-runtime/pkg/client"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh/intention"
)

// refusedMost is the longest pause before a rule that the members refused is offered again.
const refusedMost = 10 * time.Minute

// refusal remembers that the members refused a rule, so that it is not sent again at every event.
type refusal struct {
	err     error
	until   time.Time
	backoff retry.Backoff
}

// step is a group of writes. The steps are taken in this order. A deny always wins, so after any write the stored rules
// allow nothing that both the old and the new ones deny, and deny nothing that both allow. Shadow rules go with allows.
type step int

const (
	createDenies step = iota
	createAllows
	updateAllows // after the creations, which may carry on what an earlier expiry takes away
	deleteAllows
	deleteDenies
	steps
)

// ruleChange creates, updates or deletes one rule of a resource.
type ruleChange struct {
	of        *wish
	old, next *identity.Intention // either may be nil
}

// changes lists the writes that lead from the stored rules to the wanted ones. A rule is updated in place only for its
// note or its expiry. Any other update would be a creation and a deletion at once, and one of them out of order.
func (d *wanted) changes() (todo [steps][]ruleChange) {
	for _, w := range d.wishes {
		staying := slices.Clone(d.rules[w])
		for _, next := range d.rules[w] {
			if slices.Contains(w.have, next) {
				continue
			}
			old, at := w.twin(next), createAllows
			switch {
			case liftsSooner(next, old):
				at = deleteDenies
			case denies(next):
				at = createDenies
			case old != nil:
				at = updateAllows
			}
			todo[at], staying = append(todo[at], ruleChange{w, old, next}), append(staying, old)
		}

		for _, old := range w.have {
			switch {
			case slices.Contains(staying, old):
			case denies(old):
				todo[deleteDenies] = append(todo[deleteDenies], ruleChange{w, old, nil})
			default:
				todo[deleteAllows] = append(todo[deleteAllows], ruleChange{w, old, nil})
			}
		}
	}
	return todo
}

// situation returns the input for wantedRules, as it is after the writes so far.
func (p *pass) situation() situation {
	return situation{
		namespace: p.namespace, wishes: p.wishes, verdicts: p.verdicts, names: p.names, quota: p.quota, now: p.began,
		refused: func(r *identity.Intention) error {
			if last := p.page.refusals[ruleKey(r)]; last != nil && p.began.Before(last.until) {
				return last.err
			}
			return nil
		},
	}
}

// plan works out what is left to write, and which resources are rejected.
func (p *pass) plan() {
	d := wantedRules(p.situation())
	for _, w := range p.wishes {
		w.err = cmp.Or(d.rejected[w], w.fault)
	}
	p.todo = d.changes()
}

// write brings the stored rules to the wanted ones. It plans again after each step, because a rule that the members
// refuse changes what the later steps may do.
func (p *pass) write(ctx context.Context) error {
	for {
		p.plan()
		var err error
		switch at := slices.IndexFunc(p.todo[:], func(all []ruleChange) bool { return len(all) > 0 }); {
		case at >= 0:
			err = p.take(ctx, step(at))
		case len(p.crowded) > 0:
			err = p.replaceDeny(ctx)
		default:
			return nil
		}

		if err != nil {
			p.withdrawAfterFailure(ctx)
			return err
		}
	}
}

// take makes the writes of one step. It stops at the first failure that is not a refusal of one rule.
func (p *pass) take(ctx context.Context, at step) error {
	for _, c := range p.todo[at] {
		if c.next == nil {
			if err := p.delete(ctx, c); err != nil {
				return err
			}
			continue
		}

		err := p.put(ctx, c.of, c)
		if errors.Is(err, identity.ErrExhausted) && at == createAllows {
			err = p.overwrite(ctx, c, p.todo[deleteAllows], err)
		}
		if errors.Is(err, identity.ErrExhausted) && c.old == nil && c.next == c.of.want {
			p.crowded = append(p.crowded, c)
		}
		if err = p.noteRefusal(c.next, err); err != nil {
			return err
		}
	}
	return nil
}

// noteRefusal returns the result of writing a rule, unless that is a refusal of this one rule.
func (p *pass) noteRefusal(r *identity.Intention, err error) error {
	key := ruleKey(r)
	if err == nil {
		delete(p.page.refusals, key)
		return nil
	}
	if !errors.Is(err, identity.ErrInvalid) && !errors.Is(err, identity.ErrExists) &&
		!errors.Is(err, identity.ErrExhausted) {
		return err
	}

	last := cmp.Or(p.page.refusals[key], &refusal{backoff: retry.Backoff{Min: time.Second, Max: refusedMost}})
	if !p.began.Before(last.until) {
		last.until = p.now().Add(last.backoff.Next())
	}
	last.err, p.page.refusals[key] = err, last
	return nil
}

// overwrite stores a rule for which there is no room in place of one that is to be deleted. It returns full if none of
// them has to do with the new rule.
func (p *pass) overwrite(ctx context.Context, c ruleChange, deletions []ruleChange, full error) error {
	for _, fits := range []func(ruleChange) bool{
		func(d ruleChange) bool { return supersedes(c.next, d.old) },
		func(d ruleChange) bool { return d.of == c.of },
		func(d ruleChange) bool { return intention.Intersect(c.next, d.old) != nil || denies(d.old) },
	} {
		for _, d := range deletions {
			if d.next == nil && p.rules[d.old.ID] == d.old && fits(d) {
				return p.put(ctx, d.of, ruleChange{c.of, d.old, c.next})
			}
		}
	}
	return full
}

// replaceDeny tries once more to store a rule for which there was no room, if necessary in place of a deny that it
// makes obsolete. That deletes the deny, so it is safe only now that all other steps have been taken.
func (p *pass) replaceDeny(ctx context.Context) error {
	c := p.crowded[0]
	p.crowded = p.crowded[1:]

	s := p.situation()
	refused := s.refused
	s.refused = func(r *identity.Intention) error {
		if r == c.next {
			return nil
		}
		return refused(r)
	}
	todo := wantedRules(s).changes()
	isOther := func(other ruleChange) bool { return other != c }
	if !slices.Contains(slices.Concat(todo[:]...), c) || slices.ContainsFunc(todo[createDenies], isOther) {
		return nil
	}

	err := p.put(ctx, c.of, c) // the deletions may have made room
	if errors.Is(err, identity.ErrExhausted) {
		err = p.overwrite(ctx, c, todo[deleteDenies], err)
	}
	return p.noteRefusal(c.next, err)
}

// withdrawAfterFailure deletes the withdrawn allows although a write has failed. It leaves those that carry calls of an
// allow which is yet to be stored: the members have not refused that one, and an outage must not cut its calls.
func (p *pass) withdrawAfterFailure(ctx context.Context) {
	p.plan()
	coming := slices.Concat(p.todo[createAllows], p.todo[updateAllows])
	for _, c := range p.todo[deleteAllows] {
		needed := slices.ContainsFunc(coming, func(other ruleChange) bool {
			return allows(other.next) && intention.Intersect(c.old, other.next) != nil
		})
		if needed && p.verdicts[c.old.To].permitsAllows() {
			continue
		}
		if p.delete(ctx, c) != nil {
			return // The pass reports its first failure, and is repeated.
		}
	}
}

// withdrawUnresolved deletes the allows of deleted resources while no resource can be resolved. It waits if an allow
// resource is not applied, because that may be one of them under a new name.
func (p *pass) withdrawUnresolved(ctx context.Context) error {
	unapplied := func(w *wish) bool {
		if w.ending() || w.obj.Spec.Action != string(identity.Allow) {
			return false
		}
		st := &w.obj.Status
		return st.ObservedGeneration != w.obj.Generation || !meta.IsStatusConditionTrue(st.Conditions, conditionReady)
	}
	if slices.ContainsFunc(p.wishes, unapplied) {
		return nil
	}

	for _, w := range p.wishes {
		for _, r := range slices.Clone(w.have) {
			if !w.ending() || denies(r) {
				continue
			}
			if err := p.delete(ctx, ruleChange{w, r, nil}); err != nil {
				return err
			}
		}
	}
	return nil
}

// confirm checks a resource at the API server before its rule is written. A cache that was filled from a lagging API
// server could otherwise bring back an old allow, or delete a new deny.
func (p *pass) confirm(ctx context.Context, w *wish) error {
	if w.current || len(validation.IsDNS1123Subdomain(w.name)) > 0 { // a managed_by that was written by hand
		return nil
	}
	live := &v1alpha1.Intention{}
	err := p.live.Get(ctx, client.ObjectKey{Namespace: p.namespace, Name: w.name}, live)
	if ignoreNotFound(err) != nil {
		return fmt.Errorf("%w: reading Intention %s: %v", identity.ErrUnavailable, w.name, err)
	}
	if ending := err != nil || !live.DeletionTimestamp.IsZero(); ending != w.ending() ||
		!ending && (live.UID != w.obj.UID || live.Generation != w.obj.Generation) {
		return errBehind
	}
	w.current = true
	return nil
}

// checkRoom bounds the earlier versions that pile up if resources are edited again and again, while a rejected resource
// keeps them or each pass is interrupted. Twice the quota leaves room to replace every rule at once.
func (p *pass) checkRoom(next *identity.Intention) error {
	stored := 0
	for _, r := range p.rules {
		if denies(r) == denies(next) {
			stored++
		}
	}

	if stored >= 2*p.quota {
		return fmt.Errorf("%w: namespace %s has %d stored intentions of this kind, because rejected Intentions keep "+
			"earlier versions. Correct or delete the rejected Intentions", identity.ErrExhausted, p.namespace, stored)
	}
	return nil
}

// put creates or updates a rule. owner is the resource that the old rule belongs to.
func (p *pass) put(ctx context.Context, owner *wish, c ruleChange) error {
	if err := cmp.Or(p.confirm(ctx, c.of), p.confirm(ctx, owner)); err != nil {
		return err
	}
	req := &adminv1.PutIntentionRequest{Intention: api.IntentionToWire(c.next)}
	call := p.cfg.Intentions.CreateIntention
	if c.old != nil {
		call, req.Intention.Id, req.Intention.Revision = p.cfg.Intentions.UpdateIntention, c.old.ID, c.old.Revision
	} else if err := p.checkRoom(c.next); err != nil {
		return err
	}
	res, err := call(ctx, req)
	if err != nil {
		return fmt.Errorf("storing Intention %s: %w", c.of.name, api.FromStatus(err))
	}

	stored := new(api.IntentionFromWire(res.Intention))
	if !sameRule(stored, c.next) {
		return fmt.Errorf("the intention that the members stored differs from the resource %s. Run the same release "+
			"on the controller and the members",
			c.of.name)
	}
	p.record(owner, c.old, nil)
	p.record(c.of, nil, stored)
	return nil
}

func (p *pass) delete(ctx context.Context, c ruleChange) error {
	w, r := c.of, c.old
	if err := p.confirm(ctx, w); err != nil {
		return err
	}
	_, err := p.cfg.Intentions.DeleteIntention(ctx, &adminv1.IntentionRequest{Id: r.ID})
	if err = api.FromStatus(err); err != nil && !errors.Is(err, identity.ErrNotFound) {
		return sharedError(fmt.Errorf("deleting the stored intention %s of resource %s: %w", r.ID, w.name, err))
	}

	p.record(w, r, nil)
	if w.err != nil && len(w.have) == 0 {
		p.cfg.Log.Warn("an Intention resource is now rejected, so its stored intention was deleted; see the "+
			"resource's status",
			"namespace", p.namespace, "name", w.name, "intention", r.ID, "error", w.err)
	}
	return nil
}

// record notes a write. Either rule may be nil.
func (p *pass) record(w *wish, old, now *identity.Intention) {
	if old != nil {
		delete(p.rules, old.ID)
		w.have = slices.DeleteFunc(w.have, func(r *identity.Intention) bool { return r == old })
	}
	if now != nil {
		p.rules[now.ID], w.have = now, append(w.have, now)
	}
	if denies(old) || denies(now) {
		p.page.delivery.askAgain()
	}
}
