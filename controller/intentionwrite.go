package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/util/validation"
	"sigs.k8s.io/controller-runtime/pkg/client"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/intention"
	"countersign.io/countersign/internal/task/retry"
)

// refusedMost is the longest pause before a rule that the members refused is offered again.
const refusedMost = 10 * time.Minute

// refusal remembers that the members refused a rule, so that it is not sent again at every event.
type refusal struct {
	rule    *identity.Intention
	err     error
	until   time.Time
	backoff retry.Backoff
}

// write changes the rules in an order in which no state in between allows what both the old and the new one forbid. It
// stops at the first failure that is not a refusal of one rule, as a crash would.
func (p *pass) write(ctx context.Context) error {
	// 1. Allows go.
	if err := p.removeSurplus(ctx, false); err != nil {
		return err
	}
	// 2. Denies come.
	if err := p.putPending(ctx, func(w *wish) bool { return denies(w.want) }); err != nil {
		return err
	}
	// 3. Allows come and change. Those whose change was refused go, unless a held change only widens them.
	p.holdAllows()
	if err := p.putPending(ctx, func(w *wish) bool { return !denies(w.replaced()) }); err != nil {
		return err
	}
	if err := p.removeSurplus(ctx, false); err != nil {
		return err
	}
	// 4. Denies turn into something else, or go.
	if err := p.putPending(ctx, func(*wish) bool { return true }); err != nil {
		return err
	}
	return p.removeSurplus(ctx, true)
}

// holdAllows refuses new allows for a destination of a deny that could not be made. "All but this one" must not become
// "all" by a typing error.
//
// A held allow is valid, and the deny may belong to somebody else or name a cluster that has left. So the allow keeps
// its stored rule if the new one covers that: adding a port must not cut off the callers of the other ports.
func (p *pass) holdAllows() {
	missing := map[identity.Pattern]bool{}
	pending := slices.DeleteFunc(slices.Clone(p.wishes), func(w *wish) bool {
		return !w.pending() || !allows(w.want) || w.find(func(r *identity.Intention) bool {
			return allows(r) && r.SameTraffic(w.want) && !r.Expired(p.began)
		}) != nil
	})
	for _, deny := range p.wishes {
		if deny.err == nil || deny.made() != nil || deny.to == "" || missing[deny.to] || deny.obj.Spec.Shadow ||
			deny.obj.Spec.Action != string(identity.Deny) {
			continue
		}
		missing[deny.to] = true
		for _, w := range pending {
			if w.err == nil && intention.Overlap(w.to, deny.to) {
				w.held = true
				w.err = fmt.Errorf("%w: this allow Intention is on hold, because the deny Intention %s for the same "+
					"destination could not be applied. Correct or delete that deny Intention", errConflict, deny.name)
			}
		}
	}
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

func (p *pass) putPending(ctx context.Context, choose func(*wish) bool) error {
	for _, w := range p.wishes {
		if !w.pending() || !choose(w) {
			continue
		}
		last := p.page.refusals[w.name]
		if last == nil || !sameRule(last.rule, w.want) {
			last = &refusal{rule: w.want, backoff: retry.Backoff{Min: time.Second, Max: refusedMost}}
		}
		if !p.began.Before(last.until) {
			switch last.err = p.put(ctx, w); {
			case last.err == nil:
				delete(p.page.refusals, w.name)
				continue
			case errors.Is(last.err, identity.ErrInvalid), errors.Is(last.err, identity.ErrExists):
			// A limit may pass, so it must delete nothing. But no later step depends on a new allow.
			case errors.Is(last.err, identity.ErrExhausted) && len(w.have) == 0 && !denies(w.want):
			default:
				return last.err
			}
			last.until = p.now().Add(last.backoff.Next())
			p.page.refusals[w.name] = last
		}
		w.err = last.err
		p.comeBack(last.until)
	}
	return nil
}

// replaced returns the stored rule that want overwrites, or nil if want becomes a new rule. A deny of other traffic
// than before becomes a new rule, so that the old one can hold until the allows have changed too.
func (w *wish) replaced() *identity.Intention {
	other := w.find(func(r *identity.Intention) bool { return !denies(r) })
	if !denies(w.want) {
		return cmp.Or(other, w.find(denies))
	}
	return cmp.Or(w.find(func(r *identity.Intention) bool { return denies(r) && r.SameTraffic(w.want) }), other)
}

// checkUnfinished bounds the denies that pile up if a resource is edited again and again, and each pass is interrupted
// before it deletes the earlier versions. None of those may be overwritten instead, because an allow that was written
// meanwhile may rely on it.
func (p *pass) checkUnfinished(w *wish) error {
	stored := 0
	for _, r := range p.rules {
		if denies(r) {
			stored++
		}
	}

	if len(w.have) > 1 && stored >= 2*p.quota {
		return fmt.Errorf("%w: namespace %s has %d stored deny intentions, because too many edits were interrupted. "+
			"Create this Intention under another name, and then delete this one", identity.ErrInvalid, p.namespace,
			stored)
	}
	return nil
}

// put writes a resource's rule.
func (p *pass) put(ctx context.Context, w *wish) error {
	if err := p.confirm(ctx, w); err != nil {
		return err
	}
	req := &adminv1.PutIntentionRequest{Intention: api.IntentionToWire(w.want)}
	call := p.cfg.Intentions.CreateIntention
	old := w.replaced()
	if old != nil {
		call, req.Intention.Id, req.Intention.Revision = p.cfg.Intentions.UpdateIntention, old.ID, old.Revision
	} else if err := p.checkUnfinished(w); err != nil {
		return err
	}
	res, err := call(ctx, req)
	if err != nil {
		return fmt.Errorf("storing Intention %s: %w", w.name, api.FromStatus(err))
	}
	p.record(w, old, new(api.IntentionFromWire(res.Intention)))
	if w.pending() {
		return fmt.Errorf("the intention that the members stored differs from the resource %s. Run the same release "+
			"on the controller and the members",
			w.name)
	}
	return nil
}

// removeSurplus deletes the rules that must go. It leaves the denies among them unless told otherwise.
func (p *pass) removeSurplus(ctx context.Context, deniesToo bool) error {
	for _, w := range p.wishes {
		for _, r := range slices.Clone(w.have) {
			if !w.surplus(r) || denies(r) && !deniesToo {
				continue
			}
			if err := p.confirm(ctx, w); err != nil {
				return err
			}
			_, err := p.cfg.Intentions.DeleteIntention(ctx, &adminv1.IntentionRequest{Id: r.ID})
			if err = api.FromStatus(err); err != nil && !errors.Is(err, identity.ErrNotFound) {
				return sharedError(fmt.Errorf("deleting the stored intention %s of resource %s: %w", r.ID, w.name, err))
			}
			if p.record(w, r, nil); w.err != nil {
				p.cfg.Log.Warn("an Intention resource is now rejected, so its stored intention was deleted; see the "+
					"resource's status",
					"namespace", p.namespace, "name", w.name, "intention", r.ID, "error", w.err)
			}
		}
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
