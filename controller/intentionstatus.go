package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/controller/controllerutil"

	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

// The values of an Intention's status.effect.
const (
	effectAllows  = "Allows"
	effectDenies  = "Denies"
	effectBeaten  = "Beaten"
	effectShadow  = "Shadow"
	effectExpired = "Expired"
	effectNone    = "None"
)

// reportsAtOnce is how many resources one pass patches. Then rules and other namespaces have their turn.
const reportsAtOnce = 50

// report brings finalizers and statuses up to date. failure is the error that ended the pass, if any. The finalizer
// comes after the rule, so that it delays no deny: an allow without a resource is deleted in any case.
func (p *pass) report(ctx context.Context, failure error) error {
	reword := sync.OnceValue(func() bool { return p.messages.due(p.namespace) })
	var errs []error
	for _, w := range p.wishes {
		if w.obj == nil {
			continue
		}
		held := controllerutil.ContainsFinalizer(w.obj, finalizer)
		hold := held
		if p.rules != nil && (failure == nil || len(w.have) > 0 || w.ending()) {
			// A rule that a deleted resource still has after a complete pass stays for the sake of another resource.
			hold = len(w.have) > 0 && (!w.ending() || (held && failure != nil))
		}
		status := w.obj.Status
		if (hold || !w.ending()) && (failure == nil || p.affected(w)) {
			status = p.statusOf(w, failure, reword)
		}
		if hold == held && reflect.DeepEqual(status, w.obj.Status) {
			continue
		}
		if len(errs) == reportsAtOnce {
			p.comeBack(p.began)
			break
		}
		err := ignoreNotFound(p.patch(ctx, w.obj, hold, status))
		if apierrors.IsConflict(err) {
			err = nil // the newer version's event is on its way
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// affected reports whether a failed pass may have made a resource's status untrue.
func (p *pass) affected(w *wish) bool {
	st := &w.obj.Status
	if w.ending() || st.ObservedGeneration != w.obj.Generation {
		return true
	}
	for _, step := range p.todo {
		if slices.ContainsFunc(step, func(c ruleChange) bool { return c.of == w }) {
			return true
		}
	}
	return p.rules != nil && st.Rule != "" && p.rules[st.Rule] == nil
}

func (p *pass) patch(ctx context.Context, cached *v1alpha1.Intention, hold bool, st v1alpha1.IntentionStatus) error {
	o := cached.DeepCopyObject().(*v1alpha1.Intention)
	from := func() client.Patch {
		return client.MergeFromWithOptions(o.DeepCopyObject().(client.Object), client.MergeFromWithOptimisticLock{})
	}
	change := controllerutil.RemoveFinalizer
	if hold {
		change = controllerutil.AddFinalizer
	}
	if patch := from(); change(o, finalizer) {
		if err := p.client.Patch(ctx, o, patch); err != nil {
			return err
		}
	}
	if reflect.DeepEqual(st, cached.Status) {
		return nil
	}
	patch := from()
	o.Status = st
	o = o.DeepCopyObject().(*v1alpha1.Intention) // the response is decoded into it, and st shares with the cache
	err := p.client.Status().Patch(ctx, o, patch)
	if err == nil && st.LastError != "" && st.LastError != cached.Status.LastError {
		reason := meta.FindStatusCondition(st.Conditions, conditionReady).Reason
		p.events.Eventf(o, nil, corev1.EventTypeWarning, reason, "Reconcile", "%s", st.LastError)
	}
	return err
}

// statusOf returns a resource's new status. reword says whether the message about a lasting failure may change.
func (p *pass) statusOf(w *wish, failure error, reword func() bool) v1alpha1.IntentionStatus {
	st := w.obj.Status
	st.Conditions, st.ObservedGeneration, st.LastError = slices.Clone(st.Conditions), w.obj.Generation, ""
	rule := w.made()
	if rule == nil && len(w.have) > 0 {
		rule = w.have[0]
	}
	known := &delivery{}
	if rule != nil {
		known = cmp.Or(p.page.delivery[rule.ID], known)
	}
	var words string
	switch {
	case p.rules == nil:
		words = "Any earlier version remains"
	case rule == nil && !w.expired:
		st = v1alpha1.IntentionStatus{Status: st.Status, Effect: effectNone}
		words = "This Intention has no effect"
	default:
		rule = cmp.Or(rule, w.want)
		st.Rule, st.Revision = rule.ID, rule.Revision
		st.From, st.To, st.BeatenBy = string(rule.From), string(rule.To), known.beatenBy
		if st.Effect, words = p.describe(rule, known.beatenBy); w.err != nil || failure != nil {
			words = "The last applied version remains: " + words
		}
		if len(w.have) > 1 {
			words += fmt.Sprintf("; this Intention has %d stored intentions in all", len(w.have))
		}
	}
	err := cmp.Or(failure, w.err)
	ready := metav1.Condition{Type: conditionReady, ObservedGeneration: w.obj.Generation}
	if ready.Reason, ready.Status = outcome(err); err != nil {
		words = fmt.Sprintf("%.700s. %s", err, words)
	}
	ready.Message = cut(identity.Printable(words))
	if old := meta.FindStatusCondition(st.Conditions, conditionReady); failure != nil && old != nil &&
		old.Reason == ready.Reason && old.ObservedGeneration == w.obj.Generation && !reword() {
		ready.Message = old.Message
	}
	if meta.SetStatusCondition(&st.Conditions, ready); err != nil {
		st.LastError = ready.Message
	}
	// Whoever waits for Delivered waits for the present spec, and not for an earlier rule.
	if c := known.condition; err == nil && c.Type != "" {
		c.ObservedGeneration = w.obj.Generation
		meta.SetStatusCondition(&st.Conditions, c)
	} else {
		meta.RemoveStatusCondition(&st.Conditions, conditionDelivered)
	}
	return st
}

// describe says what a rule decides. What matters most comes first, because a long message is cut.
func (p *pass) describe(r *identity.Intention, beatenBy []string) (effect, words string) {
	traffic := fmt.Sprintf("calls from %s to %s", r.From, r.To)
	if len(r.Ports) > 0 {
		traffic += " on port " + alternatives(r.Ports)
	}
	if len(r.HTTP) > 0 {
		traffic += " that are " + alternatives(r.HTTP)
	}
	ends := r.ExpiresAt.UTC().Format(time.RFC3339)
	if r.Expired(p.began) {
		return effectExpired, fmt.Sprintf("expired at %s, and does not %s %s any more", ends, r.Action, traffic)
	}
	if !r.ExpiresAt.IsZero() {
		traffic += " until " + ends
	}
	if p.names != nil {
		for _, cluster := range slices.Sorted(maps.Keys(p.names.defaults)) {
			if p.names.twin(cluster) {
				traffic += "; also in Kubernetes cluster " + cluster + ", which has the same default IDs"
			}
		}
	}
	switch {
	case r.Shadow:
		return effectShadow, fmt.Sprintf("shadow mode (counted, but not enforced): would %s %s",
			r.Action, traffic)
	case denies(r):
		return effectDenies, "denies " + traffic + p.uncovered(r)
	case len(beatenBy) > 0:
		winner := "intention " + beatenBy[0]
		if _, name, ours := p.book.resourceOf(p.rules[beatenBy[0]]); ours {
			winner = "Intention " + name
		}
		return effectBeaten, fmt.Sprintf("allows nothing, because %s denies all %s", winner, traffic)
	}
	return effectAllows, "allows " + traffic
}

// uncovered warns if a deny for the whole namespace misses a workload that is open under another ID than its default.
func (p *pass) uncovered(deny *identity.Intention) string {
	if p.names == nil {
		return ""
	}
	if whole, _ := p.names.defaultIDs(p.cfg.Cluster, p.namespace, ""); whole != deny.To {
		return ""
	}
	for _, w := range p.wishes {
		r := w.find(allows)
		if r != nil && intention.Overlap(r.From, deny.From) && !intention.Overlap(r.To, deny.To) {
			return fmt.Sprintf("; this deny covers default IDs only, and not %s, to which Intention %s allows calls",
				r.To, w.name)
		}
	}
	return ""
}

func alternatives[T any](all []T) string {
	words := make([]string, len(all))
	for i, one := range all {
		words[i] = fmt.Sprint(one)
	}
	return strings.Join(words, " or ")
}
