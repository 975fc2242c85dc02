package controller

import (
	"cmp"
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
	"countersign.io/countersign/secrets/secretcopy"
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
	read       map[v1alpha1.SecretItem]itemReading // by the last pass
	written    time.Time                           // zero: the Secret may hold anything
	seen       time.Time                           // when it was last written or probed
	status     v1alpha1.SecretSyncStatus           // as it was written last
}

type syncedValue struct {
	id      string
	version uint64
	receipt string    // empty: the members give none
	until   time.Time // zero: no end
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
	wait := r.untilProbe(t)
	switch {
	case errors.Is(fault, errConflict):
		return ctrl.Result{RequeueAfter: retryMost}, nil
	case errors.Is(fault, identity.ErrInvalid): // only a new version cures it
		wait = retryMost
	case fault != nil:
		return ctrl.Result{}, fault // with the queue's backoff
	case t.uid != "":
		wait = min(wait, rewriteTargetEvery-r.now().Sub(t.written))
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
		t.keys[k.SecretItem] = syncedValue{
			id: secretcopy.ParseReceipt(k.Receipt).ID, version: k.Version, until: until, receipt: k.Receipt,
		}
	}
	if t.uid != "" { // the first write finds out as much as a probe
		t.seen = r.now()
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
	if isGone(r.client.Update(ctx, empty, client.DryRunAll)) {
		t.uid, t.keys = "", nil
	}
}

// sync brings the Secret up to date.
func (r *secretSyncs) sync(ctx context.Context, s *v1alpha1.SecretSync, t *syncTarget) (refusal, fault error) {
	if r.untilProbe(t) <= 0 {
		if t.uid != "" {
			r.probeTarget(ctx, s, t)
		}
		// Nothing is read, and so nothing recorded as delivered, for a Secret that cannot be made.
		if t.uid == "" {
			if err := r.findTarget(ctx, s, t); err != nil {
				return nil, err
			}
		}
		t.seen = r.now()
	}
	got := r.read(ctx, s, t)
	if t.uid == "" {
		return r.createTarget(ctx, s, t, got)
	}
	if r.now().Sub(t.written) >= rewriteTargetEvery || t.status.ObservedGeneration != s.Generation {
		t.written = time.Time{}
	}
	if refusal, fault = got.outcome(); fault == nil {
		if keys := got.usable(); !t.written.IsZero() && maps.EqualFunc(keys, t.keys, sameValue) {
			t.keys = keys
			return refusal, nil
		}
		got.fetchValues(ctx)
		refusal, fault = got.outcome()
	}
	// A fault leaves the Secret as it is, unless a key must go. Then the keys that cannot be read go with it.
	if fault != nil && got.mayKeep(ctx, r.now(), fault) {
		return refusal, fmt.Errorf("%w (Secret %s was left unchanged)", fault, s.Spec.Target)
	}
	got.fetchValues(ctx)
	refusal, fault = got.outcome()
	return refusal, cmp.Or(r.replaceKeys(ctx, s, t, got), fault)
}

func sameValue(a, b syncedValue) bool { return a.id == b.id }

// replaceKeys writes what was read. If the API server refuses the new values while a key must go, it writes only the
// unchanged ones.
func (r *secretSyncs) replaceKeys(ctx context.Context, s *v1alpha1.SecretSync, t *syncTarget, got *syncReading) error {
	keys := got.usable()
	t.written = time.Time{}
	if err := r.announce(ctx, s, t, keys); err != nil && got.mayKeep(ctx, r.now(), err) {
		return err
	}
	err := r.updateTarget(ctx, s, t, got.data)
	if err == nil {
		t.keys, t.written, t.seen = keys, r.now(), r.now()
	}
	if !errors.Is(err, errWrite) || got.mayKeep(ctx, r.now(), err) {
		return err
	}
	for item, v := range keys {
		if held := got.held[item]; held.id != v.id {
			delete(keys, item)
			delete(got.data, item.Key)
		}
	}
	if r.updateTarget(ctx, s, t, got.data) == nil {
		t.keys = keys
	}
	return err
}

// announce adds new keys to the status before the Secret has them, so that the next leader can withdraw them.
func (r *secretSyncs) announce(ctx context.Context, s *v1alpha1.SecretSync, t *syncTarget,
	keys map[v1alpha1.SecretItem]syncedValue) error {
	all := map[v1alpha1.SecretItem]syncedValue{}
	for item, v := range keys {
		v.id = "" // it is not known to be there
		all[item] = v
	}
	maps.Copy(all, t.keys)
	if len(all) == len(t.keys) {
		return nil
	}
	before := t.keys
	t.keys = all
	err := r.writeStatus(ctx, s, t, errors.New("the Secret is being filled"))
	if err != nil {
		t.keys = before
	}
	return err
}

// creator is the field manager that creates a resource's Secret. No other write uses it.
func creator(s *v1alpha1.SecretSync) string { return "countersign-secretsync-" + string(s.UID) }

// findTarget takes up a Secret whose UID was lost in a crash or with an answer, or else checks that one can be created.
// The answer to a dry run of an update has the UID and the field managers of the existing Secret, and none of its
// values.
func (r *secretSyncs) findTarget(ctx context.Context, s *v1alpha1.SecretSync, t *syncTarget) error {
	found := targetSecret(s, nil)
	ours := func(m metav1.ManagedFieldsEntry) bool { return m.Manager == creator(s) }
	if r.client.Update(ctx, found, client.DryRunAll) == nil && slices.ContainsFunc(found.ManagedFields, ours) {
		t.uid, t.written = found.UID, time.Time{}
		return nil
	}
	if err := r.client.Create(ctx, targetSecret(s, nil), client.DryRunAll); apierrors.IsAlreadyExists(err) {
		return errTargetTaken(s)
	} else if err != nil {
		return fmt.Errorf("creating Secret %s: %w", s.Spec.Target, err)
	}
	t.keys = nil
	return nil
}

func errTargetTaken(s *v1alpha1.SecretSync) error {
	return fmt.Errorf("%w: Secret %s already exists, and is not recorded as belonging to this SecretSync. Delete the "+
		"Secret if nothing else needs it, or create a SecretSync with another target", errConflict, s.Spec.Target)
}

// createTarget creates the Secret once it can have all its keys, because pods wait only for one that does not exist.
// After a crash, findTarget finds it, and the status has its keys.
func (r *secretSyncs) createTarget(ctx context.Context, s *v1alpha1.SecretSync, t *syncTarget,
	got *syncReading) (refusal, fault error) {
	if errors.Join(got.outcome()) == nil {
		got.fetchValues(ctx)
	}
	if refusal, fault = got.outcome(); refusal != nil || fault != nil {
		return errors.Join(refusal, fmt.Errorf("the Secret %s was not created. It will be created once all its keys "+
			"can be read",
			s.Spec.Target)), fault
	}
	t.seen = time.Time{} // a call that fails may still have created it
	if err := r.announce(ctx, s, t, got.usable()); err != nil {
		return nil, err
	}
	made := targetSecret(s, got.data)
	if err := r.client.Create(ctx, made, client.FieldOwner(creator(s))); apierrors.IsAlreadyExists(err) {
		return nil, errTargetTaken(s)
	} else if err != nil {
		return nil, writeError(s, err)
	}
	t.uid, t.keys, t.written, t.seen = made.UID, got.usable(), r.now(), r.now()
	return nil, nil
}

var errWrite = errors.New("writing Secret")

// writeError has only the reason, because an admission webhook's message may quote the values.
func writeError(s *v1alpha1.SecretSync, err error) error {
	return fmt.Errorf("%w %s failed (reason %q). Check that Countersign is allowed to update Secrets, and that the "+
		"Secret still has its owner reference, is not immutable and fits in 1 MiB",
		errWrite, s.Spec.Target, apierrors.ReasonForError(err))
}

// updateTarget replaces the Secret's keys.
func (r *secretSyncs) updateTarget(ctx context.Context, s *v1alpha1.SecretSync, t *syncTarget,
	data map[string][]byte) error {
	filled := targetSecret(s, data)
	filled.UID = t.uid
	err := r.client.Update(ctx, filled)
	if apierrors.IsInvalid(err) && filled.Type != corev1.SecretTypeOpaque {
		// An earlier release may have made it without its type, which cannot change. Withdrawals must still reach it.
		if filled.Type = corev1.SecretTypeOpaque; r.client.Update(ctx, filled) == nil {
			return fmt.Errorf("%w: Secret %s has the type Opaque, which cannot be changed. Delete the Secret so that "+
				"it is recreated with the right type",
				errConflict, filled.Name)
		}
	}
	if isGone(err) {
		t.uid, t.keys, t.seen = "", nil, time.Time{}
		return fmt.Errorf("the Secret %s was deleted, and will be recreated", filled.Name)
	} else if err != nil {
		return writeError(s, err)
	}
	return nil
}

// writeStatus writes the status if it has changed.
func (r *secretSyncs) writeStatus(ctx context.Context, s *v1alpha1.SecretSync, t *syncTarget, err error) error {
	st := v1alpha1.SecretSyncStatus{TargetUID: t.uid, Weaknesses: syncWeaknesses()}
	st.ObservedGeneration, st.Conditions = s.Generation, slices.Clone(t.status.Conditions)
	for item, v := range t.keys {
		k := v1alpha1.SyncedKey{SecretItem: item, Version: v.version, Receipt: v.receipt}
		if !v.until.IsZero() {
			k.ExpiresAt = v.until.UTC().Format(time.RFC3339Nano)
		}
		st.Synced = append(st.Synced, k)
	}
	slices.SortFunc(st.Synced, func(a, b v1alpha1.SyncedKey) int { return strings.Compare(a.Key, b.Key) })
	reason, ready := outcome(err)
	message := "Secret " + s.Spec.Target + " has all keys. A Kubernetes Secret protects them less than Countersign " +
		"does (see status.weaknesses)"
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
