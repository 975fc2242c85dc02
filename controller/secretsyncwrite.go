package controller

import (
	"context"
	"encoding/json"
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
	"k8s.io/apimachinery/pkg/types"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"

	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// The controller may not watch Secrets, because that would let it read them all.
const (
	// rewriteTargetEvery is how often an unchanged Secret is written again, which undoes another's change.
	rewriteTargetEvery = time.Hour
	// probeTargetEvery is how often a dry run finds out whether a Secret was deleted. With very many Secrets,
	// probeSpacing is the time between any two of them instead.
	probeTargetEvery, probeSpacing = time.Minute, 200 * time.Millisecond
)

func syncWeaknesses() []string {
	return []string{
		"The values are plain base64 in etcd and in its backups, unless the API server encrypts Secrets at rest.",
		"Whoever may read Secrets or create pods in this namespace can read them, whatever the policies say.",
		"Reads of the Secret are not in Countersign's audit log; only the copying is.",
		"Nothing is updated or withdrawn while the members have no leader or cannot reach the API server.",
	}
}

// secretSyncs fills the Secrets of SecretSyncs. It never reads a Secret, and keeps no value between two passes. It
// knows its own Secret by the UID in the resource's status, which the API server checks in every update. Kubernetes
// deletes that Secret with the resource, by the owner reference.
type secretSyncs struct {
	cfg    *Config
	client client.Client // reads from the cache
	now    func() time.Time

	mu      sync.Mutex
	targets map[types.NamespacedName]*syncTarget // each belongs to the pass that works on its resource
}

// syncTarget is what this controller knows about a resource's Secret. It is newer than the cached status.
type syncTarget struct {
	owner, uid types.UID
	keys       map[v1alpha1.SecretItem]syncedValue
	written    time.Time                 // zero: the Secret may hold anything
	seen       time.Time                 // when it was last written or probed
	status     v1alpha1.SecretSyncStatus // as it was written last
}

type syncedValue struct {
	id      string
	version uint64
	until   time.Time // zero: no end
}

// syncReading is the outcome of reading a resource's items.
type syncReading struct {
	keys    map[v1alpha1.SecretItem]syncedValue
	data    map[string][]byte
	refused map[v1alpha1.SecretItem]bool
	refusal error // of all refused items
	fault   error // of the first item that could not be decided
}

func newSecretSyncs(cfg *Config, c client.Client) *secretSyncs {
	return &secretSyncs{cfg: cfg, client: c, now: time.Now, targets: map[types.NamespacedName]*syncTarget{}}
}

// Reconcile implements reconcile.Reconciler.
func (r *secretSyncs) Reconcile(ctx context.Context, req ctrl.Request) (ctrl.Result, error) {
	ctx, cancel := context.WithTimeout(ctx, passTime)
	defer cancel()
	s := &v1alpha1.SecretSync{}
	if err := r.client.Get(ctx, req.NamespacedName, s); ignoreNotFound(err) != nil {
		return ctrl.Result{}, err
	} else if err != nil || !s.DeletionTimestamp.IsZero() {
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.targets, req.NamespacedName)
		return ctrl.Result{}, nil
	}
	t := r.targetOf(s)
	refusal, fault := r.sync(ctx, s, t)
	if err := r.writeStatus(ctx, s, t, errors.Join(fault, checkTarget(s), refusal)); err != nil {
		return ctrl.Result{}, ignoreNotFound(err)
	}
	wait := min(rewriteTargetEvery-r.now().Sub(t.written), r.untilProbe(t))
	if errors.Is(fault, errConflict) {
		return ctrl.Result{RequeueAfter: retryMost}, nil
	} else if fault != nil {
		return ctrl.Result{}, fault // with the queue's backoff
	}
	for _, v := range t.keys {
		if !v.until.IsZero() {
			wait = min(wait, v.until.Sub(r.now()))
		}
	}
	return ctrl.Result{RequeueAfter: max(wait, catchUp)}, nil
}

func (r *secretSyncs) targetOf(s *v1alpha1.SecretSync) *syncTarget {
	r.mu.Lock()
	defer r.mu.Unlock()
	key := client.ObjectKeyFromObject(s)
	if t := r.targets[key]; t != nil && t.owner == s.UID {
		return t
	}
	t := &syncTarget{
		owner: s.UID, uid: s.Status.TargetUID, keys: map[v1alpha1.SecretItem]syncedValue{}, status: s.Status,
	}
	for _, k := range s.Status.Synced {
		until, _ := time.Parse(time.RFC3339Nano, k.ExpiresAt) // zero if there is none
		t.keys[k.SecretItem] = syncedValue{version: k.Version, until: until}
	}
	r.targets[key] = t
	return t
}

func (r *secretSyncs) untilProbe(t *syncTarget) time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return max(probeTargetEvery, probeSpacing*time.Duration(len(r.targets))) - r.now().Sub(t.seen)
}

// isGone reports whether an update failed because the Secret with that UID does not exist.
func isGone(err error) bool {
	return apierrors.IsNotFound(err) ||
		apierrors.IsConflict(err) && strings.Contains(err.Error(), "UID in precondition")
}

// probeTarget forgets a Secret that was deleted. Any other failure shows at the next real write.
func (r *secretSyncs) probeTarget(ctx context.Context, s *v1alpha1.SecretSync, t *syncTarget) {
	empty := targetSecret(s, nil)
	empty.UID = t.uid
	if t.seen = r.now(); isGone(r.client.Update(ctx, empty, client.DryRunAll)) {
		t.uid, t.keys = "", nil
	}
}

// sync brings the Secret up to date.
func (r *secretSyncs) sync(ctx context.Context, s *v1alpha1.SecretSync, t *syncTarget) (refusal, fault error) {
	if t.uid != "" && !t.written.IsZero() && r.untilProbe(t) <= 0 {
		r.probeTarget(ctx, s, t)
	}
	sel, err := r.selectors(ctx, s)
	if err != nil {
		return nil, err
	}
	// Nothing is read, and so nothing recorded as delivered, before there is a Secret to put it in.
	if t.uid == "" {
		if err := r.createTarget(ctx, s, t); err != nil {
			return nil, err
		}
	}
	// Most events change nothing. Asking with the IDs of what the Secret has finds that out without audit records.
	known := t.keys
	if t.written.IsZero() || r.now().Sub(t.written) >= rewriteTargetEvery ||
		t.status.ObservedGeneration != s.Generation {
		known = nil
	}
	got := r.read(ctx, s, sel, known, nil)
	if known != nil && got.fault == nil && maps.EqualFunc(got.keys, known, sameValue) {
		t.keys = got.keys
		return got.refusal, nil
	}
	if known != nil && (got.fault == nil || r.mustWithdraw(s, t, got)) {
		got = r.read(ctx, s, sel, nil, got) // an update replaces all keys, so it needs the unchanged values too
	}
	// A fault leaves the Secret as it is, unless a key must go. Then the keys that cannot be read go with it.
	if got.fault != nil && !r.mustWithdraw(s, t, got) {
		return got.refusal, got.fault
	}
	t.written = time.Time{}
	if err := r.updateTarget(ctx, s, t, got.data); err != nil {
		return got.refusal, err
	}
	t.keys, t.written, t.seen = got.keys, r.now(), r.now()
	return got.refusal, got.fault
}

func sameValue(a, b syncedValue) bool { return a.id == b.id }

func (r *secretSyncs) mustWithdraw(s *v1alpha1.SecretSync, t *syncTarget, got *syncReading) bool {
	for item, v := range t.keys {
		if got.refused[item] || !slices.Contains(s.Spec.Items, item) || !v.until.IsZero() && !r.now().Before(v.until) {
			return true
		}
	}
	return false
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

// read reads the items. It gets no value for what is known, and takes over the values of an earlier reading.
func (r *secretSyncs) read(ctx context.Context, s *v1alpha1.SecretSync, sel []identity.Selector,
	known map[v1alpha1.SecretItem]syncedValue, earlier *syncReading) *syncReading {
	out := &syncReading{
		keys: map[v1alpha1.SecretItem]syncedValue{}, data: map[string][]byte{}, refused: map[v1alpha1.SecretItem]bool{},
	}
	if earlier != nil {
		out = earlier
	}
	resource := "SecretSync " + r.cfg.Cluster + "/" + s.Namespace + "/" + s.Name
	for _, item := range s.Spec.Items {
		if out.data[item.Key] != nil || out.refused[item] {
			continue
		}
		name, field, hasField := strings.Cut(item.Secret, "#")
		got, until, err := r.cfg.Secrets.ReadForSync(ctx, resource, sel, name, known[item].id)
		value := got.GetValue()
		if err == nil && value != nil && hasField {
			value, err = fieldOf(value, field)
		}
		if err == nil && value != nil {
			err = checkSyncedValue(s, item.Key, value)
		}
		switch delete(out.keys, item); {
		case err == nil:
			out.keys[item] = syncedValue{got.Id, got.Version, until}
			if value != nil {
				out.data[item.Key] = value
			}
		case errors.Is(err, identity.ErrUnavailable) || ctx.Err() != nil:
			if out.fault == nil {
				out.fault = fmt.Errorf("key %s: %w", item.Key, err)
			}
		default:
			out.refused[item] = true
			out.refusal = errors.Join(out.refusal, fmt.Errorf("key %s is left out: %w", item.Key, err))
		}
	}
	return out
}

// fieldOf returns a field of a JSON object: a string as it is, anything else as JSON. Its errors quote no part of the
// value.
func fieldOf(value []byte, field string) ([]byte, error) {
	var object map[string]json.RawMessage
	if json.Unmarshal(value, &object) != nil || object[field] == nil {
		return nil, fmt.Errorf("%w: the value is no JSON object with the field %q", identity.ErrInvalid, field)
	}
	var text string
	if raw := object[field]; raw[0] != '"' || json.Unmarshal(raw, &text) != nil {
		return raw, nil
	}
	return append([]byte{}, text...), nil
}

// createTarget creates the Secret without values. A crash before its UID is in the status therefore leaves an empty
// Secret, and never values that nobody would withdraw.
func (r *secretSyncs) createTarget(ctx context.Context, s *v1alpha1.SecretSync, t *syncTarget) error {
	made := targetSecret(s, nil)
	if err := r.client.Create(ctx, made); apierrors.IsAlreadyExists(err) {
		return fmt.Errorf("%w: Secret %s exists, and is not known as this resource's: delete it, or make a SecretSync "+
			"with another target", errConflict, made.Name)
	} else if err != nil {
		return fmt.Errorf("creating Secret %s: %w", made.Name, err)
	}
	t.uid, t.keys, t.written = made.UID, nil, time.Time{}
	return nil
}

// updateTarget replaces the Secret's keys.
func (r *secretSyncs) updateTarget(ctx context.Context, s *v1alpha1.SecretSync, t *syncTarget,
	data map[string][]byte) error {
	if t.status.TargetUID != t.uid { // the next leader must know the Secret before it has values
		if err := r.writeStatus(ctx, s, t, errors.New("the Secret is being filled")); err != nil {
			return err
		}
	}
	filled := targetSecret(s, data)
	filled.UID = t.uid
	err := r.client.Update(ctx, filled)
	if apierrors.IsInvalid(err) && filled.Type != corev1.SecretTypeOpaque {
		// An earlier release may have made it without its type, which cannot change. Withdrawals must still reach it.
		if filled.Type = corev1.SecretTypeOpaque; r.client.Update(ctx, filled) == nil {
			return fmt.Errorf("%w: Secret %s is Opaque, and its type cannot change: delete it",
				errConflict, filled.Name)
		}
	}
	if isGone(err) {
		t.uid, t.keys = "", nil
		return fmt.Errorf("the Secret %s was deleted, and is made again", filled.Name)
	} else if err != nil {
		// Only the reason, because an admission webhook's message may quote the values.
		return fmt.Errorf("writing Secret %s failed (reason %q): it needs the right to update Secrets, and the Secret "+
			"must keep its owner reference, and not be immutable or above 1 MiB",
			filled.Name, apierrors.ReasonForError(err))
	}
	return nil
}

// writeStatus writes the status if it has changed.
func (r *secretSyncs) writeStatus(ctx context.Context, s *v1alpha1.SecretSync, t *syncTarget, err error) error {
	st := v1alpha1.SecretSyncStatus{TargetUID: t.uid, Weaknesses: syncWeaknesses()}
	st.ObservedGeneration, st.Conditions = s.Generation, slices.Clone(t.status.Conditions)
	for item, v := range t.keys {
		k := v1alpha1.SyncedKey{SecretItem: item, Version: v.version}
		if !v.until.IsZero() {
			k.ExpiresAt = v.until.UTC().Format(time.RFC3339Nano)
		}
		st.Synced = append(st.Synced, k)
	}
	slices.SortFunc(st.Synced, func(a, b v1alpha1.SyncedKey) int { return strings.Compare(a.Key, b.Key) })
	reason, ready := outcome(err)
	message := "Secret " + s.Spec.Target + " has all keys; it protects them less than the members do: see weaknesses"
	if err != nil {
		message = cut(err.Error())
		st.LastError = message
	}
	meta.SetStatusCondition(&st.Conditions, metav1.Condition{
		Type: conditionReady, Status: ready, Reason: reason, Message: message, ObservedGeneration: s.Generation,
	})
	if reflect.DeepEqual(st, t.status) {
		return nil
	}
	// The whole status is replaced, since the cached one may be old. The test keeps it from a successor of this name.
	patch, err := json.Marshal([]map[string]any{
		{"op": "test", "path": "/metadata/uid", "value": s.UID}, {"op": "add", "path": "/status", "value": st},
	})
	if err != nil {
		return err
	}
	named := &v1alpha1.SecretSync{ObjectMeta: metav1.ObjectMeta{Namespace: s.Namespace, Name: s.Name}}
	if err := r.client.Status().Patch(ctx, named, client.RawPatch(types.JSONPatchType, patch)); err != nil {
		return fmt.Errorf("writing the status: %w", err)
	}
	t.status = st
	return nil
}
