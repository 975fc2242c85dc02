package controller

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// conditionDelivered says whether every agent concerned has an Intention's rule.
const conditionDelivered = "Delivered"

const (
	// The pauses between questions about a rule that some agent lacks.
	deliveryFirst = 250 * time.Millisecond
	deliveryMost  = time.Minute

	deliveryTime  = 15 * time.Second // of one question
	deliveryBatch = 500              // the most that IntentionStatus takes
)

// deliveries holds the members' last answers about a namespace's rules, by rule ID.
type deliveries map[string]*delivery

type delivery struct {
	revision  uint64
	condition metav1.Condition
	beatenBy  []string
	again     bool      // ask in the next pass
	next      time.Time // or then; zero: the answer is final
	backoff   retry.Backoff
}

// askAgain is called when a deny has changed, which may beat other rules than before.
func (d deliveries) askAgain() {
	for _, one := range d {
		one.again = true
	}
}

// deliveryAnswer is the result of one question about a namespace's rules.
type deliveryAnswer struct {
	asked deliveries
	res   *adminv1.IntentionStatusResponse // nil: the question failed
}

// followDelivery takes the last answer, and asks about the rules that have changed or are not delivered yet.
func (p *pass) followDelivery(ctx context.Context) {
	select {
	case a := <-p.page.asking:
		p.page.asking = nil
		p.takeAnswer(a)
	default:
	}
	all := p.page.delivery
	maps.DeleteFunc(all, func(id string, d *delivery) bool {
		r := p.rules[id]
		return r == nil || r.Revision != d.revision || r.Expired(p.began)
	})
	for _, w := range p.wishes {
		for _, r := range w.have {
			if r.Expired(p.began) {
				continue
			}
			if p.comeBack(r.ExpiresAt); all[r.ID] == nil {
				all[r.ID] = newDelivery(r, w.obj)
			}
		}
	}
	if p.page.asking != nil {
		return // the answer enqueues the namespace
	}
	due := deliveries{}
	for id, d := range all {
		if len(due) < deliveryBatch && (d.again || !d.next.IsZero() && !p.began.Before(d.next)) {
			due[id], d.again = d, false
		} else {
			p.comeBack(d.next)
		}
	}
	if len(due) == 0 {
		return
	}
	for id, d := range all { // the others that are incomplete share the request
		if len(due) < deliveryBatch && d.condition.Status != metav1.ConditionTrue {
			due[id] = d
		}
	}
	p.page.asking = p.ask(ctx, p.namespace, due)
}

// newDelivery starts from what an earlier controller found, so that a restart rewrites no status.
func newDelivery(r *identity.Intention, o *v1alpha1.Intention) *delivery {
	d := &delivery{revision: r.Revision, again: true, backoff: retry.Backoff{Min: deliveryFirst, Max: deliveryMost}}
	if o != nil && o.Status.Rule == r.ID && o.Status.Revision == r.Revision {
		d.beatenBy = o.Status.BeatenBy
		if c := meta.FindStatusCondition(o.Status.Conditions, conditionDelivered); c != nil {
			d.condition = *c
		}
	}
	return d
}

// ask asks in the background, until ctx ends. The answer takes seconds while a member is silent, and no deny may wait
// for that.
func (r *intentions) ask(ctx context.Context, namespace string, due deliveries) <-chan deliveryAnswer {
	done := make(chan deliveryAnswer, 1)
	r.spawn(func() {
		select {
		case r.questions <- struct{}{}:
			defer func() { <-r.questions }()
		case <-ctx.Done():
			return
		}
		call, cancel := context.WithTimeout(ctx, deliveryTime)
		defer cancel()
		req := &adminv1.IntentionStatusRequest{Ids: slices.Collect(maps.Keys(due))}
		res, err := r.cfg.Intentions.IntentionStatus(call, req)
		if err != nil && ctx.Err() == nil {
			r.cfg.Log.Warn("cannot check which agents have received a namespace's intentions; trying again",
				"namespace", namespace, "error", api.FromStatus(err))
		}
		done <- deliveryAnswer{due, res}
		r.book.enqueue(namespace)
	})
	return done
}

func (p *pass) takeAnswer(a deliveryAnswer) {
	statuses := map[string]*adminv1.IntentionStatusResponse_Status{}
	for _, s := range a.res.GetStatuses() {
		statuses[s.Id] = s
	}
	now := p.now()
	for id, d := range a.asked {
		s := statuses[id]
		if s.GetRevision() == d.revision {
			d.beatenBy = slices.Sorted(slices.Values(s.GetBeatenBy()))
		} else {
			s = nil
		}
		// A member's silence does not take back what was delivered before.
		if c := deliveredCondition(s, a.res.GetSilentMembers()); c.Status != metav1.ConditionUnknown ||
			d.condition.Status != metav1.ConditionTrue {
			d.condition = c
		}
		d.next = p.firstEnd(d.beatenBy)
		if s == nil || d.condition.Status != metav1.ConditionTrue || !d.next.IsZero() && !d.next.After(now) {
			d.next = now.Add(d.backoff.Next())
		} else {
			d.backoff.Reset()
		}
	}
}

// firstEnd returns when the first of some denies expires, which no event reports; zero: none does.
func (p *pass) firstEnd(ids []string) (first time.Time) {
	for _, id := range ids {
		at := p.book.denyEnds(id)
		if own := p.rules[id]; own != nil {
			at = own.ExpiresAt
		}
		if first = cmp.Or(first, at); !at.IsZero() && at.Before(first) {
			first = at
		}
	}
	return first
}

// deliveredCondition puts an answer into words. s is nil if there is none about the rule's present revision.
func deliveredCondition(s *adminv1.IntentionStatusResponse_Status, silent []string) metav1.Condition {
	c := metav1.Condition{Type: conditionDelivered, Status: metav1.ConditionUnknown, Reason: reasonUnknown}
	names := func(all []string) string { return strings.Join(slices.Sorted(slices.Values(all)), ", ") }
	switch {
	case s == nil:
		c.Message = "the members have not reported yet which agents have this intention"
	case s.Delivered < s.Agents:
		c.Status, c.Reason = metav1.ConditionFalse, "Waiting"
		c.Message = fmt.Sprintf("%d of %d agents have this intention; waiting for %s",
			s.Delivered, s.Agents, names(s.Waiting))
	case len(silent) > 0:
		c.Message = "these members do not answer, so their agents may not have this intention: " + names(silent)
	case s.Agents == 0:
		c.Status, c.Reason = metav1.ConditionTrue, "NoProxy"
		c.Message = "the destination had no running proxy at the last check, and only a proxy enforces intentions. A " +
			"new proxy receives this intention before its first connection"
	default:
		c.Status, c.Reason = metav1.ConditionTrue, conditionDelivered
		c.Message = fmt.Sprintf("%d of %d agents have this intention", s.Delivered, s.Agents)
	}
	c.Message = cut(identity.Printable(c.Message))
	return c
}
