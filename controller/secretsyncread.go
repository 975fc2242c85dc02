package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"sigs.k8s.io/controller-runtime/pkg/client"

	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secretcopy"
	"countersign.io/countersign/secrets/secretfield"
)

// This file reads the secrets of a SecretSync, and tells a decision, which removes a key, from a fault, which does not.

// itemReading is the outcome of reading one item.
type itemReading struct {
	syncedValue
	refusal, fault error // with an ID, the fault is that this version cannot be used
}

// syncReading is one pass over a resource's items.
type syncReading struct {
	source   SecretSource
	sync     *v1alpha1.SecretSync
	resource string
	sel      []identity.Selector
	selErr   error // why there are no selectors
	held     map[v1alpha1.SecretItem]syncedValue

	items map[v1alpha1.SecretItem]itemReading
	data  map[string][]byte // by key
}

// read asks about all items. Most events change nothing, so it names the versions of the last pass, for which it gets
// no values and causes no audit records.
func (r *secretSyncs) read(ctx context.Context, s *v1alpha1.SecretSync, t *syncTarget) *syncReading {
	x := &syncReading{
		source: r.cfg.Secrets, sync: s, resource: "SecretSync " + r.cfg.Cluster + "/" + s.Namespace + "/" + s.Name,
		held: t.keys, items: map[v1alpha1.SecretItem]itemReading{}, data: map[string][]byte{},
	}
	x.sel, x.selErr = r.selectors(ctx, s)
	for _, item := range s.Spec.Items {
		x.items[item] = x.readItem(ctx, item, t.read[item])
	}
	t.read = x.items
	return x
}

// fetchValues gets the values that read left out, because an update replaces all keys.
func (x *syncReading) fetchValues(ctx context.Context) {
	for _, item := range x.sync.Spec.Items {
		if got := x.items[item]; got.refusal == nil && got.fault == nil && x.data[item.Key] == nil {
			x.items[item] = x.readItem(ctx, item, itemReading{})
		}
	}
}

func isDecision(ctx context.Context, err error) bool {
	return err != nil && ctx.Err() == nil && !errors.Is(err, identity.ErrUnavailable)
}

func (x *syncReading) readItem(ctx context.Context, item v1alpha1.SecretItem, last itemReading) (out itemReading) {
	if x.selErr != nil {
		return itemReading{fault: x.selErr}
	}
	name, field, hasField := strings.Cut(item.Secret, "#")
	have := secretcopy.Have{ID: last.id, Receipt: x.held[item].receipt}
	got, until, err := x.source.ReadForSync(ctx, x.resource, x.sel, name, have.String())
	if isDecision(ctx, err) {
		return itemReading{refusal: err}
	} else if err != nil {
		return itemReading{fault: err}
	}
	out.syncedValue = syncedValue{id: got.Id, version: got.Version, until: until, receipt: got.Receipt}
	if got.Id == x.held[item].id { // a later receipt is not worth a write of the status
		out.receipt = cmp.Or(have.Receipt, got.Receipt)
	}
	value := got.Value
	if value == nil {
		out.fault = last.fault
		return out
	}
	if hasField {
		value, err = fieldOf(value, field)
	}
	if err == nil {
		err = checkSyncedValue(x.sync, item.Key, value)
	}
	if err != nil {
		out.fault = fmt.Errorf("version %d cannot be used: %w", got.Version, err)
		return out
	}
	x.data[item.Key] = value
	return out
}

// outcome returns the refusals of all items, and the first fault.
func (x *syncReading) outcome() (refusal, fault error) {
	for _, item := range x.sync.Spec.Items {
		if got := x.items[item]; got.refusal != nil {
			refusal = errors.Join(refusal, fmt.Errorf("key %s is left out: %w", item.Key, got.refusal))
		} else if got.fault != nil && fault == nil {
			fault = fmt.Errorf("key %s: %w", item.Key, got.fault)
		}
	}
	return refusal, fault
}

// usable returns the items that have a value.
func (x *syncReading) usable() map[v1alpha1.SecretItem]syncedValue {
	keys := map[v1alpha1.SecretItem]syncedValue{}
	for item, got := range x.items {
		if got.refusal == nil && got.fault == nil {
			keys[item] = got.syncedValue
		}
	}
	return keys
}

// mayKeep reports whether all values may stay in a Secret that a fault keeps from being updated. It asks about those
// that are outdated, which may have been destroyed since, and so tells the members of the fault.
func (x *syncReading) mayKeep(ctx context.Context, now time.Time, fault error) bool {
	var ask []v1alpha1.SecretItem
	current := 0
	for item, held := range x.held {
		got := x.items[item]
		expired := !held.until.IsZero() && !now.Before(held.until)
		switch {
		case got.id != "" && got.id == held.id:
			x.held[item] = got.syncedValue // its identity may last longer now
			current++
		case expired || got.refusal != nil || !slices.Contains(x.sync.Spec.Items, item):
			return false
		case got.id == "": // the members are away, or know of the fault
		case held.receipt != "" && got.receipt != "":
			ask = append(ask, item)
		case got.fault != nil: // without a receipt, no member would tell of its destruction
			return false
		}
	}
	hasReceipt := func(item v1alpha1.SecretItem) bool { return x.held[item].receipt != "" }
	if i := slices.IndexFunc(x.sync.Spec.Items, hasReceipt); i >= 0 && current == len(x.held) {
		ask = append(ask, x.sync.Spec.Items[i]) // only to report the fault
	}
	for _, item := range ask {
		name, _, _ := strings.Cut(item.Secret, "#")
		have := secretcopy.Have{Receipt: x.held[item].receipt, Keep: true, Fault: cut(fault.Error())}
		if _, _, err := x.source.ReadForSync(ctx, x.resource, x.sel, name, have.String()); isDecision(ctx, err) {
			return false
		}
	}
	return true
}

// selectors returns what all pods of the service account have in common. The namespace's labels are among it, because
// an entry for them may replace the default identity.
func (r *secretSyncs) selectors(ctx context.Context, s *v1alpha1.SecretSync) ([]identity.Selector, error) {
	ns := namespaceMeta()
	if err := r.client.Get(ctx, client.ObjectKey{Name: s.Namespace}, ns); err != nil {
		return nil, fmt.Errorf("%w: reading the labels of namespace %s: %v", identity.ErrUnavailable, s.Namespace, err)
	}
	sel := []identity.Selector{
		identity.Selector("k8s:cluster:" + r.cfg.Cluster), identity.Selector("k8s:ns:" + s.Namespace),
		identity.Selector("k8s:sa:" + s.Spec.ServiceAccount),
	}
	for k, v := range ns.Labels {
		sel = append(sel, identity.Selector(identity.SelectorNSLabel+":"+k+":"+v),
			identity.Selector(identity.SelectorNSLabelKey+":"+k))
	}
	return identity.SortSelectors(sel), nil
}

// fieldOf returns a field of a JSON object: a string as it is, anything else as JSON. Its errors quote no part of the
// value.
func fieldOf(value []byte, field string) ([]byte, error) {
	object, err := secretfield.Parse(value)
	if err != nil || object[field] == nil {
		return nil, fmt.Errorf("%w: the secret's value is not a JSON object with the field %q",
			identity.ErrInvalid, field)
	}
	part, err := object.Value(field)
	if err != nil {
		return nil, fmt.Errorf("%w: cannot select the field %q, because %v", identity.ErrInvalid, field, err)
	}
	return part, nil
}
