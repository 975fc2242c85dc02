package controller

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/tools/events"
	"k8s.io/client-go/util/workqueue"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/controller"
	"sigs.k8s.io/controller-runtime/pkg/controller/controllerutil"
	"sigs.k8s.io/controller-runtime/pkg/reconcile"

	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// The limits of the backoff after a failure.
const (
	retryFirst = 100 * time.Millisecond
	retryMost  = 30 * time.Second
)

const (
	// longResync is the resync period of a resource whose changes are all reported by events.
	longResync = 10 * time.Hour
	// catchUp is the delay before checking again whether the cache reflects our own write.
	catchUp = 50 * time.Millisecond
	// manyAtOnce is how many WorkloadIdentities are worked on at a time.
	manyAtOnce = 32
)

// rewriteMessageEvery is how often a resource's message may be rewritten while the members stay unreachable. The error
// text varies with each member's address and each connection's port.
const rewriteMessageEvery = 5 * time.Minute

// errBehind says that nothing was changed, because a cached resource turned out to be out of date.
var errBehind = errors.New("the controller's cache has not caught up with the API server yet")

// maker applies the resources of one kind through the admin API.
type maker[T client.Object] interface {
	// put creates or updates the resource's records, and sets the status fields other than the condition. It returns
	// the condition's message for success.
	put(ctx context.Context, obj T) (good string, err error)
	// end deletes the records of the named resource. The resource may be gone, or may never have existed.
	end(ctx context.Context, name string) error
	// resyncAfter returns how long a healthy resource needs no reconciliation, unless an event arrives.
	resyncAfter(obj T) time.Duration
}

// follower is the reconciler that all kinds share. A finalizer keeps a resource until its records are gone, and its
// condition reports the result.
type follower[T client.Object] struct {
	maker[T]
	client     client.Client // reads from the cache
	live       client.Reader // which asks the API server
	events     events.EventRecorder
	every      time.Duration // the requeue period of an unhealthy resource
	blank      func() T
	status     func(T) (common *v1alpha1.Status, whole any)
	messages   *messageLimit
	superseded *superseded
	admitted   *barrier // of the writes that add the finalizer
}

func followIdentities(c client.Client, live client.Reader, r events.EventRecorder, every time.Duration,
	m maker[*v1alpha1.WorkloadIdentity]) *follower[*v1alpha1.WorkloadIdentity] {
	return &follower[*v1alpha1.WorkloadIdentity]{
		m, c, live, r, every, func() *v1alpha1.WorkloadIdentity { return &v1alpha1.WorkloadIdentity{} },
		func(w *v1alpha1.WorkloadIdentity) (*v1alpha1.Status, any) { return &w.Status.Status, &w.Status },
		newMessageLimit(), newSuperseded(), &barrier{},
	}
}

func followFederations(c client.Client, live client.Reader, r events.EventRecorder, every time.Duration,
	m maker[*v1alpha1.FederatedTrustDomain]) *follower[*v1alpha1.FederatedTrustDomain] {
	return &follower[*v1alpha1.FederatedTrustDomain]{
		m, c, live, r, every, func() *v1alpha1.FederatedTrustDomain { return &v1alpha1.FederatedTrustDomain{} },
		func(f *v1alpha1.FederatedTrustDomain) (*v1alpha1.Status, any) { return &f.Status.Status, &f.Status },
		newMessageLimit(), newSuperseded(), &barrier{},
	}
}

func followClusters(c client.Client, live client.Reader, r events.EventRecorder, every time.Duration,
	m maker[*v1alpha1.KubeCluster]) *follower[*v1alpha1.KubeCluster] {
	return &follower[*v1alpha1.KubeCluster]{
		m, c, live, r, every, func() *v1alpha1.KubeCluster { return &v1alpha1.KubeCluster{} },
		func(k *v1alpha1.KubeCluster) (*v1alpha1.Status, any) { return &k.Status, &k.Status },
		newMessageLimit(), newSuperseded(), &barrier{},
	}
}

// messageLimit records when each resource's message about an outage was last rewritten.
type messageLimit struct {
	now  func() time.Time
	mu   sync.Mutex
	last map[string]time.Time // by name
}

func newMessageLimit() *messageLimit {
	return &messageLimit{now: time.Now, last: map[string]time.Time{}}
}

// due reports whether the message may be rewritten now, and if so records that it was.
func (w *messageLimit) due(name string) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	last, ok := w.last[name]
	if now := w.now(); !ok || now.Sub(last) >= rewriteMessageEvery {
		w.last[name] = now
		return true
	}
	return false
}

func (w *messageLimit) forget(name string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	delete(w.last, name)
}

// superseded holds the resource versions that this controller's own writes have replaced. The cache may briefly return
// one of them, and reconciling it would repeat the write.
type superseded struct {
	mu sync.Mutex
	of map[string][]string // by name
}

func newSuperseded() *superseded { return &superseded{of: map[string][]string{}} }

func (p *superseded) has(name, version string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if slices.Contains(p.of[name], version) {
		return true
	}
	delete(p.of, name)
	return false
}

func (p *superseded) forget(name string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.of, name)
}

// add takes the versions of a resource in their order; the last one is the present.
func (p *superseded) add(name string, versions ...string) {
	now := versions[len(versions)-1]
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, v := range versions {
		if v != now {
			p.of[name] = append(p.of[name], v)
		}
	}
}

// options are those of a follower's queue. Several resources are worked on at a time, because each waits for answers
// most of its time.
func options(atOnce int) controller.Options {
	return controller.Options{
		MaxConcurrentReconciles: atOnce,
		RateLimiter: workqueue.NewTypedItemExponentialFailureRateLimiter[reconcile.Request](retryFirst,
			retryMost),
	}
}

// Reconcile implements reconcile.Reconciler.
func (f *follower[T]) Reconcile(ctx context.Context, req ctrl.Request) (ctrl.Result, error) {
	obj := f.blank()
	err := f.client.Get(ctx, req.NamespacedName, obj)
	if apierrors.IsNotFound(err) { // the cache may be stale, if it was filled from a lagging API server
		err = f.live.Get(ctx, req.NamespacedName, obj)
	}
	if apierrors.IsNotFound(err) { // deleted without its finalizer: by force, or before it had records
		f.messages.forget(req.Name)
		f.superseded.forget(req.Name)
		return ctrl.Result{}, f.end(ctx, req.Name)
	} else if err != nil {
		return ctrl.Result{}, err
	}
	if f.superseded.has(req.Name, obj.GetResourceVersion()) {
		return ctrl.Result{RequeueAfter: catchUp}, nil
	}
	read := obj.GetResourceVersion()
	ending := !obj.GetDeletionTimestamp().IsZero()
	if ending && !controllerutil.ContainsFinalizer(obj, finalizer) {
		return ctrl.Result{}, nil // another finalizer holds it
	}
	if !ending {
		if err := f.addFinalizer(ctx, obj); err != nil {
			return ctrl.Result{}, ignoreNotFound(err)
		}
	}
	held := obj.GetResourceVersion()
	before := obj.DeepCopyObject().(client.Object)
	var good string
	if ending {
		if err = f.end(accepting(ctx, acceptedBy(obj)), obj.GetName()); err == nil {
			if err = f.removeFinalizer(ctx, obj); err == nil {
				f.superseded.add(req.Name, read, held, "") // none is present any more
			}
			return ctrl.Result{}, err
		}
		err = fmt.Errorf("deleting this resource's records from the CA cluster: %w", err)
	} else {
		good, err = f.put(accepting(ctx, acceptedBy(obj)), obj)
	}
	var serr error
	behind := errors.Is(err, errBehind)
	if !behind {
		serr = f.updateStatus(ctx, obj, before, err, good)
	}
	if behind || apierrors.IsConflict(serr) { // the cache is behind: try again once it has a newer version
		f.superseded.add(req.Name, read, held, "")
		return ctrl.Result{RequeueAfter: catchUp}, nil
	}
	f.superseded.add(req.Name, read, held, obj.GetResourceVersion())
	if serr != nil {
		return ctrl.Result{}, serr
	}
	return f.requeue(obj, err)
}

// requeue decides when to requeue: soon after a temporary failure, and otherwise at the next period.
func (f *follower[T]) requeue(obj T, err error) (ctrl.Result, error) {
	if err == nil {
		rest := f.resyncAfter(obj)
		return ctrl.Result{RequeueAfter: rest - rand.N(rest/4+1)}, nil // not all at once
	}
	if reason, _ := outcome(err); reason == reasonFailed && !errors.Is(err, errStale) {
		return ctrl.Result{}, err // with the queue's backoff
	}
	return ctrl.Result{RequeueAfter: f.every}, nil
}

// updateStatus sets the condition of obj, and writes its status if it differs from before.
func (f *follower[T]) updateStatus(ctx context.Context, obj T, before client.Object, err error, good string) error {
	st, whole := f.status(obj)
	reason, status := outcome(err)
	message := good
	st.LastError = ""
	old := meta.FindStatusCondition(st.Conditions, conditionReady)
	if !errors.Is(err, identity.ErrUnavailable) {
		f.messages.forget(obj.GetName())
	}
	if err != nil {
		message = cut(err.Error())
		if errors.Is(err, identity.ErrUnavailable) && old != nil && old.Reason == reason && old.Message != message &&
			old.ObservedGeneration == obj.GetGeneration() && !f.messages.due(obj.GetName()) {
			message = old.Message
		}
		st.LastError = message
	}
	news := old == nil || old.Reason != reason || old.Message != message
	st.ObservedGeneration = obj.GetGeneration()
	meta.SetStatusCondition(&st.Conditions, metav1.Condition{
		Type: conditionReady, Status: status, Reason: reason, Message: message, ObservedGeneration: obj.GetGeneration(),
	})
	if news && err != nil {
		f.events.Eventf(obj, nil, corev1.EventTypeWarning, reason, "Reconcile", "%s", message)
	}
	if reflect.DeepEqual(client.Object(obj), before) {
		return nil
	}
	return ignoreNotFound(patchStatus(ctx, f.client, obj, whole))
}

// addFinalizer adds the finalizer, before any record is created.
func (f *follower[T]) addFinalizer(ctx context.Context, obj T) error {
	if controllerutil.ContainsFinalizer(obj, finalizer) {
		return nil
	}
	controllerutil.AddFinalizer(obj, finalizer)
	return f.admitted.do(func() error { return patchFinalizers(ctx, f.client, obj) })
}

// removeFinalizer removes the finalizer, once the resource's records are gone.
func (f *follower[T]) removeFinalizer(ctx context.Context, obj T) error {
	f.messages.forget(obj.GetName())
	controllerutil.RemoveFinalizer(obj, finalizer)
	return ignoreNotFound(patchFinalizers(ctx, f.client, obj))
}
