package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	"k8s.io/client-go/tools/events"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/handler"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

const (
	// namespacesAtOnce is how many namespaces are worked on at a time.
	namespacesAtOnce = 8
	// passTime ends a reconciliation that gets no answers.
	passTime = 2 * time.Minute
	// sweepRequest is in the queue beside the names of namespaces.
	sweepRequest = "*"
	// partIntentions is the part of the work for Config.Report.
	partIntentions = "reconciling Intention resources"
)

// intentions turns Intentions into rules. Its unit of work is a namespace, because the rules of one namespace depend on
// each other and on no other's: they share a quota, and their denies must precede their allows.
type intentions struct {
	cfg      *Config
	client   client.Client // reads from the cache
	live     client.Reader // asks the API server
	events   events.EventRecorder
	entries  *mirror
	kube     *cached[[]*adminv1.KubeCluster]
	book     *ruleBook
	messages *messageLimit // by namespace
	now      func() time.Time
	quota    int

	spawn     func(func())  // starts a question about delivery
	questions chan struct{} // a semaphore for them

	reset    atomic.Bool       // the rules must be listed
	defaults map[string]string // as of the last sweep, which owns it
}

// newIntentions returns the reconciler. It shares the entries and kube clusters that ids has cached.
func newIntentions(c client.Client, live client.Reader, recorder events.EventRecorder, ids *identities,
	enqueue func(string)) *intentions {
	book := &ruleBook{
		client: ids.cfg.Intentions, cluster: ids.cfg.Cluster, enqueue: enqueue, pages: map[string]*rulePage{},
		denies: ruleSet{},
	}
	ids.entries.touched = book.entryChanged
	return &intentions{
		cfg: ids.cfg, client: c, live: live, events: recorder, entries: ids.entries, kube: ids.kube, book: book,
		messages: newMessageLimit(), now: time.Now, quota: namespaceQuota,
		spawn: func(f func()) { go f() }, questions: make(chan struct{}, namespacesAtOnce),
	}
}

// start adds the controller to a running manager once the API server is ready for it. After an upgrade the definition
// or the rights may be missing, which must not stop the other kinds.
func (r *intentions) start(ctx context.Context, mgr ctrl.Manager, kick *kicker) error {
	r.awaitAccess(ctx)
	if ctx.Err() != nil {
		return nil
	}
	byNamespace := handler.EnqueueRequestsFromMapFunc(func(_ context.Context, o client.Object) []ctrl.Request {
		return []ctrl.Request{requestFor(o.GetNamespace())}
	})
	err := ctrl.NewControllerManagedBy(mgr).Named("intention").Watches(&v1alpha1.Intention{}, byNamespace).
		WatchesRawSource(kick.source()).WithOptions(options(namespacesAtOnce)).Complete(r)
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// awaitAccess returns when checkAccess has passed, or ctx has ended.
func (r *intentions) awaitAccess(ctx context.Context) {
	waits := retry.Backoff{Min: time.Second, Max: retryMost}
	start := task.Task{
		Name: "start to follow Intention resources", ReportedBy: "kube-home", Log: r.cfg.Log, Backoff: waits,
		Message: "Intention resources are not applied until this error is fixed; other resources still are",
	}
	var warn sync.Once
	start.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		err := r.checkAccess(ctx)
		if ctx.Err() != nil {
			return 0, ctx.Err()
		}
		if errors.Is(err, identity.ErrNotFound) { // nobody can write an Intention, so none is ignored
			warn.Do(func() { r.cfg.Log.Warn(start.Message, "error", err) })
			r.cfg.report(partIntentions, nil)
			return waits.Next(), nil
		}
		r.cfg.report(partIntentions, err)
		return 0, cmp.Or(err, task.ErrFinished)
	})
}

// checkAccess says why Intentions cannot be followed. It returns ErrNotFound if their definition is missing.
func (r *intentions) checkAccess(ctx context.Context) error {
	err := r.live.List(ctx, &v1alpha1.IntentionList{}, client.Limit(1))
	if meta.IsNoMatchError(err) || err != nil && ignoreNotFound(err) == nil {
		return fmt.Errorf("%w: the Intention CRD is not installed (Helm does not add CRDs in an upgrade). To install "+
			"it, run: `kubectl apply --server-side -f deploy/chart/crds/intentions.yaml`", identity.ErrNotFound)
	}
	lacking, rerr := lackingOf(ctx, r.client, rightsToFollow("intentions"))
	if len(lacking) > 0 {
		return errLacking(lacking)
	}
	return errors.Join(err, rerr)
}

// applyChanges takes the feed's changes, after the caches of entries and kube clusters have.
func (r *intentions) applyChanges(all []identity.Change) {
	for _, c := range all {
		if c.Reset {
			r.reset.Store(true)
		}
		if c.Reset || c.KubeCluster != "" {
			r.book.enqueue(sweepRequest)
		}
		if c.OldIntention != nil || c.NewIntention != nil {
			r.book.ruleChanged(c)
		}
	}
}

// sweep enqueues the namespaces that a Reset or a changed kube cluster concerns.
func (r *intentions) sweep(ctx context.Context) error {
	if r.reset.Swap(false) {
		if err := r.book.sweep(ctx); err != nil {
			r.reset.Store(true)
			return err
		}
	}
	if len(r.book.namespaces()) == 0 {
		r.defaults = nil
		return nil
	}
	n, err := r.naming(ctx)
	if err == nil && !maps.Equal(n.defaults, r.defaults) {
		r.defaults = n.defaults
		for _, namespace := range r.book.namespaces() {
			r.book.enqueue(namespace)
		}
	}
	return err
}

func (r *intentions) naming(ctx context.Context) (*naming, error) {
	if err := r.entries.fresh(ctx); err != nil {
		return nil, sharedError(err)
	}
	all, err := r.kube.get(ctx)
	if err != nil {
		return nil, sharedError(err)
	}
	if _, err := shapesOf(r.cfg.Cluster, all); err != nil {
		return nil, err
	}
	n := &naming{r.cfg.TrustDomain, r.cfg.Cluster, map[string]string{}, r.entries.within}
	for _, k := range all {
		n.defaults[k.Name] = strings.ReplaceAll(k.DefaultId, clusterPart, k.Name)
	}
	return n, nil
}

// Reconcile implements reconcile.Reconciler. The request's name is a namespace.
func (r *intentions) Reconcile(running context.Context, req ctrl.Request) (ctrl.Result, error) {
	ctx, cancel := context.WithTimeout(running, passTime)
	defer cancel()
	if req.Name == sweepRequest {
		return ctrl.Result{}, r.sweep(ctx)
	}
	var list v1alpha1.IntentionList
	if err := r.client.List(ctx, &list, client.InNamespace(req.Name), client.UnsafeDisableDeepCopy); err != nil {
		return ctrl.Result{}, err
	}
	p := &pass{intentions: r, namespace: req.Name, began: r.now()}
	err := p.run(ctx, list.Items)
	if errors.Is(err, errBehind) {
		return ctrl.Result{RequeueAfter: time.Second}, nil // usually the cache's event comes first
	}
	if err == nil {
		r.messages.forget(req.Name)
		p.followDelivery(running)
	}
	if err = errors.Join(err, p.report(ctx, err)); err != nil || p.next.IsZero() {
		return ctrl.Result{}, err
	}
	return ctrl.Result{RequeueAfter: min(max(p.next.Sub(r.now()), catchUp), longResync)}, nil
}
