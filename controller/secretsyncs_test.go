package controller

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/client/fake"
	"sigs.k8s.io/controller-runtime/pkg/client/interceptor"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secretcopy"
)

// syncWorld has one SecretSync, shop/db, with the keys a and b. It is also the source of the secrets.
type syncWorld struct {
	t       *testing.T
	api     client.Client
	r       *secretSyncs
	now     time.Time
	values  map[string]string
	faults  map[string]error
	until   time.Time
	records []string
	sel     []identity.Selector
	refuse  error // what the API server answers to an update

	afterCreate error  // what it answers after it has created the Secret
	creator     string // the field manager of that call
	destroyed   string // the value of a version that is gone
	reported    string // the last fault that the members were told of
}

const refusedByWebhook = "refused"

func newSyncWorld(t *testing.T) *syncWorld {
	w := &syncWorld{
		t: t, now: time.Unix(1e9, 0), faults: map[string]error{},
		values: map[string]string{"shop/a": "one", "shop/b": `{"user":"me","n":1}`},
	}
	s := &v1alpha1.SecretSync{
		ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "db", UID: "sync-1"},
		Spec: v1alpha1.SecretSyncSpec{ServiceAccount: "web", Target: "copy", Items: []v1alpha1.SecretItem{
			{Secret: "shop/a", Key: "a"}, {Secret: "shop/b#user", Key: "b"},
		}},
	}
	ns := &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: "shop", Labels: map[string]string{"team": "x"}}}
	made := 0
	// The fake client neither assigns UIDs nor checks them, and skips dry runs.
	w.api = fake.NewClientBuilder().WithScheme(Scheme()).WithObjects(s, ns).WithStatusSubresource(s).
		WithInterceptorFuncs(interceptor.Funcs{
			Create: func(ctx context.Context, c client.WithWatch, o client.Object, opts ...client.CreateOption) error {
				options := new(client.CreateOptions).ApplyOptions(opts)
				if c.Get(ctx, client.ObjectKeyFromObject(o), &corev1.Secret{}) == nil {
					return apierrors.NewAlreadyExists(corev1.Resource("secrets"), "copy")
				} else if len(options.DryRun) > 0 {
					return nil
				}
				w.creator = options.FieldManager
				made++
				o.SetUID(types.UID(fmt.Sprint("secret-", made)))
				return errors.Join(c.Create(ctx, o), w.afterCreate)
			},
			Update: func(ctx context.Context, c client.WithWatch, o client.Object, opts ...client.UpdateOption) error {
				next, ok := o.(*corev1.Secret)
				if !ok {
					return c.Update(ctx, o)
				}
				var there corev1.Secret
				if err := errors.Join(w.refuse, c.Get(ctx, client.ObjectKeyFromObject(o), &there)); err != nil {
					return err
				}
				if o.GetUID() != "" && there.UID != o.GetUID() {
					return apierrors.NewConflict(corev1.Resource("secrets"), "copy", errors.New("UID in precondition"))
				}
				if next.Type != there.Type {
					return apierrors.NewInvalid(corev1.SchemeGroupVersion.WithKind("Secret").GroupKind(), "copy", nil)
				}
				if string(next.Data["a"]) == refusedByWebhook {
					return errors.New("a webhook refuses it")
				}
				if len(new(client.UpdateOptions).ApplyOptions(opts).DryRun) > 0 {
					next.UID, next.ManagedFields = there.UID, []metav1.ManagedFieldsEntry{{Manager: w.creator}}
					return nil
				}
				return c.Update(ctx, o, opts...)
			},
		}).Build()
	w.newLeader()
	return w
}

func (w *syncWorld) newLeader() {
	w.r = newSecretSyncs(&Config{Cluster: "home", Secrets: w}, w.api)
	w.r.now = func() time.Time { return w.now }
}

func (w *syncWorld) ReadForSync(_ context.Context, resource string, sel []identity.Selector,
	name, have string) (*secretv1.Secret, time.Time, error) {
	w.sel = sel
	if err := w.faults[name]; err != nil {
		return nil, time.Time{}, err
	}
	s := &secretv1.Secret{Id: fmt.Sprintf("%x", w.values[name]), Version: 1}
	s.Receipt = secretcopy.Receipt{ID: s.Id}.String()
	if h := secretcopy.ParseHave(have); h.Keep {
		w.reported = h.Fault
		if secretcopy.ParseReceipt(h.Receipt).ID == fmt.Sprintf("%x", w.destroyed) {
			return nil, time.Time{}, identity.ErrNotFound
		}
	} else if h.ID != s.Id {
		s.Value, w.records = []byte(w.values[name]), append(w.records, resource+" "+name)
	}
	return s, w.until, nil
}

// pass reconciles once, and checks the Secret's keys and the condition's reason.
func (w *syncWorld) pass(keys, reason string) (ctrl.Result, v1alpha1.SecretSyncStatus) {
	w.t.Helper()
	ctx, key := w.t.Context(), client.ObjectKey{Namespace: "shop", Name: "db"}
	res, err := w.r.Reconcile(ctx, ctrl.Request{NamespacedName: key})
	var s v1alpha1.SecretSync
	var copied corev1.Secret
	if err := errors.Join(w.api.Get(ctx, key, &s),
		ignoreNotFound(w.api.Get(ctx, client.ObjectKey{Namespace: "shop", Name: "copy"}, &copied))); err != nil {
		w.t.Fatal(err)
	}
	var got []string
	for _, k := range slices.Sorted(maps.Keys(copied.Data)) {
		got = append(got, k+"="+string(copied.Data[k]))
	}
	if strings.Join(got, " ") != keys || len(s.Status.Conditions) != 1 || s.Status.Conditions[0].Reason != reason ||
		(err != nil) != (reason == reasonFailed) || len(s.Status.Weaknesses) != 4 {
		w.t.Fatalf("keys %q, want %q; error %v; want reason %s: %+v", got, keys, err, reason, s.Status)
	}
	return res, s.Status
}

func TestSecretSyncFollows(t *testing.T) {
	w := newSyncWorld(t)
	w.pass("a=one b=me", reasonReady)
	if got := fmt.Sprint(w.sel); got !=
		"[k8s:cluster:home k8s:ns-label-key:team k8s:ns-label:team:x k8s:ns:shop k8s:sa:web]" {
		t.Errorf("read as %s", got)
	}
	w.pass("a=one b=me", reasonReady)
	if !slices.Equal(w.records, []string{"SecretSync home/shop/db shop/a", "SecretSync home/shop/db shop/b"}) {
		t.Errorf("two passes recorded %q", w.records)
	}
	w.values["shop/a"] = "two"
	w.pass("a=two b=me", reasonReady)
	w.faults["shop/a"] = identity.ErrDenied
	w.pass("b=me", reasonDenied)
	w.pass("b=me", reasonDenied)
	w.values["shop/b"] = "hunter2"
	if _, st := w.pass("b=me", reasonRefused); strings.Contains(fmt.Sprint(st), "hunter2") {
		t.Errorf("the status quotes a value: %+v", st)
	}
	clear(w.faults)
	w.values["shop/b"] = `{"user":""}`
	w.pass("a=two b=", reasonReady)
}

// TestSecretSyncFaults: a fault keeps the values until one of them must go, also for the next leader.
func TestSecretSyncFaults(t *testing.T) {
	for _, newLeader := range []bool{false, true} {
		for _, expires := range []bool{false, true} {
			w := newSyncWorld(t)
			w.until = w.now.Add(time.Minute)
			if res, _ := w.pass("a=one b=me", reasonReady); res.RequeueAfter != time.Minute {
				t.Errorf("looks again after %v", res.RequeueAfter)
			}
			if w.faults["shop/a"] = identity.ErrUnavailable; newLeader {
				w.newLeader()
			}
			w.pass("a=one b=me", reasonFailed)
			if expires {
				w.now, w.until = w.until, time.Time{}
				w.pass("b=me", reasonFailed)
			} else {
				w.faults["shop/b"] = identity.ErrNotFound
				w.pass("", reasonFailed)
			}
			clear(w.faults)
			w.pass("a=one b=me", reasonReady)
		}
	}
}

func TestSecretSyncOwnsOnlyItsSecret(t *testing.T) {
	w := newSyncWorld(t)
	other := func() *corev1.Secret {
		return &corev1.Secret{
			ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "copy"}, Data: map[string][]byte{"x": {'y'}},
		}
	}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must(w.api.Create(t.Context(), other()))
	if w.pass("x=y", reasonConflict); len(w.records) > 0 {
		t.Errorf("recorded %q", w.records)
	}
	must(w.api.Delete(t.Context(), other()))
	w.pass("a=one b=me", reasonReady)

	// Probing a Secret neither empties it nor reads a value, and finds its deletion.
	w.now, w.records = w.now.Add(probeTargetEvery), nil
	if res, _ := w.pass("a=one b=me", reasonReady); res.RequeueAfter != probeTargetEvery || len(w.records) > 0 {
		t.Errorf("recorded %q, and looks again after %v", w.records, res.RequeueAfter)
	}
	must(w.api.Delete(t.Context(), other()))
	w.now = w.now.Add(probeTargetEvery)
	w.pass("a=one b=me", reasonReady)

	w.refuse, w.values["shop/a"] = errors.New("the webhook dislikes hunter2"), "hunter2"
	if _, st := w.pass("a=one b=me", reasonFailed); strings.Contains(fmt.Sprint(st), "hunter2") {
		t.Errorf("the status quotes a value: %+v", st)
	}
	w.refuse = nil

	must(w.api.Delete(t.Context(), other()))
	must(w.api.Create(t.Context(), other()))
	w.newLeader()
	w.pass("x=y", reasonFailed)
	w.pass("x=y", reasonConflict)
}

func TestSecretSyncsConcerned(t *testing.T) {
	s := &v1alpha1.SecretSync{Spec: v1alpha1.SecretSyncSpec{Items: []v1alpha1.SecretItem{{Secret: "a#f"}}}}
	for c, want := range map[identity.Change]bool{
		{Secret: "a"}: true, {Secret: "b"}: false, {SecretPolicy: "/"}: true, {Reset: true}: true,
		{OldEntry: &identity.Entry{}}: true, {KubeCluster: "home"}: true, {Bundle: true}: false,
	} {
		if f := syncsConcerned([]identity.Change{c}); (f != nil && f(s)) != want {
			t.Errorf("%+v: want %t", c, want)
		}
	}
}
