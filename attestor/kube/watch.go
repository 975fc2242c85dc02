package kube

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/util/resourceversion"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/metadata"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

const (
	listPage = 500
	maxPods  = 500_000 // per cluster: three times what Kubernetes is tested with; their UIDs take 50 MiB
	// maxIdlePages is how many pages in a row may bring no new object. The finished pods of the largest cluster fill
	// that many.
	maxIdlePages = 2 * maxPods / listPage
	// unfinished selects the pods that may still run. A finished pod stays until someone removes it, but its identity
	// ends like that of a deleted pod. The watch reports a deletion when a pod stops matching.
	unfinished = "status.phase!=Succeeded,status.phase!=Failed"
	endLeeway  = time.Minute // how long a pod's tokens outlive its grace period if its end is not confirmed
)

// Events are the callbacks of Run. None may block for long.
type Events struct {
	// Gone is called once for each pod that ended. Its tokens are already refused by then.
	Gone func(cluster, podUID string)
	// Changed is called when the facts of a pod change. An empty podUID means all pods of the namespace. It may be
	// called although nothing changed.
	Changed func(cluster, namespace, podUID string)
	// Watching is called when the watch of a cluster's pods starts to run, after a list or an interruption. Gone says
	// nothing of a pod that the watch has never seen, so this is the time to call Presence again. It may be nil.
	Watching func(cluster string)
}

// Run watches the pods of every cluster that has a kubeconfig, and the related objects that entries refer to. It also
// keeps fetched keys fresh. It follows SetClusters and SetInterest until ctx ends, and then returns nil.
func (v *Verifier) Run(ctx context.Context, events Events) error {
	if events.Gone == nil || events.Changed == nil {
		return errors.New("running the Kubernetes token verifier: Events.Gone and Events.Changed must be set. This " +
			"is a bug in the calling program")
	}
	if !v.running.CompareAndSwap(false, true) {
		return errors.New("the Kubernetes token verifier is already running")
	}
	defer v.running.Store(false)
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	jobs := make(map[any]context.CancelFunc) // by *keySource or *apiServer
	for {
		want := make(map[any]func(context.Context))
		for _, c := range v.clusters.Load().all {
			if c.fault != nil {
				continue
			}
			if c.keys != nil && c.keys.url != "" {
				want[c.keys] = c.keys.run
			}
			if c.api != nil {
				want[c.api] = func(ctx context.Context) { c.api.run(ctx, events) }
			}
		}
		for _, p := range v.providers.Load().byName {
			if p.keys != nil && p.keys.url != "" {
				want[p.keys] = p.keys.run
			}
		}
		for k, stop := range jobs {
			if want[k] == nil {
				stop()
				delete(jobs, k)
			}
		}
		for k, job := range want {
			if jobs[k] == nil {
				jctx, stop := context.WithCancel(ctx)
				jobs[k] = stop
				wg.Go(func() { job(jctx) })
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-v.changed:
		}
	}
}

// tableOf receives the lists and watch events of one kind of object.
type tableOf[T metav1.Object] interface {
	begin()     // a list begins
	listed(m T) // one object of the list
	len() int   // the number of distinct objects listed so far
	commit()    // the list is complete: objects that it lacks are gone
	put(m T)    // an object was added or changed
	drop(m T)   // an object was deleted
	setState(watching bool, fault error) (isNew bool)
}

// table receives only the metadata of objects.
type table = tableOf[*metav1.PartialObjectMetadata]

// source lists and watches one kind of object.
type source struct {
	list  func(context.Context, metav1.ListOptions) (runtime.Object, error)
	watch func(context.Context, metav1.ListOptions) (watch.Interface, error)
}

func metadataFrom(r metadata.ResourceInterface) source {
	return source{
		list:  func(ctx context.Context, opts metav1.ListOptions) (runtime.Object, error) { return r.List(ctx, opts) },
		watch: r.Watch,
	}
}

func (c *apiClient) metadataOf(resource string) source {
	return metadataFrom(c.meta.Resource(resources()[resource]))
}

// resources are the kinds of objects that are watched or looked up, by their names.
func resources() map[string]schema.GroupVersionResource {
	return map[string]schema.GroupVersionResource{
		"pods":            {Version: "v1", Resource: "pods"},
		"namespaces":      {Version: "v1", Resource: "namespaces"},
		"replicasets":     {Group: "apps", Version: "v1", Resource: "replicasets"},
		"serviceaccounts": {Version: "v1", Resource: "serviceaccounts"},
	}
}

// run watches the pods until ctx ends. It watches namespaces and ReplicaSets only while an entry needs their facts.
func (a *apiServer) run(ctx context.Context, events Events) {
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { a.probe(ctx) })
	always := func(*interest) bool { return true }
	for _, w := range []struct {
		resource string
		wanted   func(*interest) bool
		table    func(*interest) table
		forget   func()
	}{
		{"pods", always, func(i *interest) table { return &podTable{a: a, want: i, events: events} }, func() {}},
		{"namespaces", func(i *interest) bool {
			return i != nil && len(i.namespaces) > 0
		}, func(i *interest) table { return &namespaceTable{a: a, want: i, events: events} }, a.namespaces.clear},
		{"replicasets", func(i *interest) bool { return i != nil && i.owners }, func(i *interest) table {
			return &replicaSetTable{a: a, want: i, events: events, pending: make(map[string]struct{})}
		}, a.replicaSets.clear},
	} {
		wg.Go(func() {
			for ctx.Err() == nil {
				want, other := a.interest.watch()
				if !w.wanted(want) {
					w.forget()
					select {
					case <-ctx.Done():
					case <-other:
					}
					continue
				}
				wctx, stop := context.WithCancel(ctx)
				wg.Go(func() {
					select {
					case <-wctx.Done():
					case <-other:
						stop()
					}
				})
				watchAll(wctx, a, w.resource, (*apiClient).metadataOf, w.table(want))
				stop()
			}
		})
	}
}

// watchAll follows one kind of object until ctx ends. docs/dev/WATCHES.md says why this is not client-go's reflector.
func watchAll[T metav1.Object](ctx context.Context, a *apiServer, resource string,
	open func(*apiClient, string) source, to tableOf[T]) {
	backoff := retry.Backoff{Min: a.cfg.RetryInterval, Max: 32 * a.cfg.RetryInterval}
	defer to.setState(false, nil)
	for {
		began, newToken := time.Now(), a.rejoined()
		progress, err := listAndWatch(ctx, a, resource, open, to)
		if ctx.Err() != nil {
			return
		}
		interrupted(a, resource, to, err)
		// A quiet kind of object ends each watch like this. A wait would be a gap that nobody is told of.
		routine := err == nil && time.Since(began) >= a.cfg.WatchTime
		if progress || routine {
			backoff.Reset()
		}
		if !routine && !retry.SleepOrWake(ctx, retry.Jitter(backoff.Next()), newToken) {
			return
		}
	}
}

// interrupted marks the table as stale, and logs a new fault. fault may be nil.
func interrupted[T metav1.Object](a *apiServer, resource string, to tableOf[T], fault error) {
	if to.setState(false, fault) {
		a.cfg.Log.Warn("cannot watch the "+resource+" of a Kubernetes cluster; changes and deletions will be "+
			"noticed late", "cluster", a.cluster, "error", fault)
	}
}

// listAndWatch returns when a new list is needed. progress reports whether any event arrived.
func listAndWatch[T metav1.Object](ctx context.Context, a *apiServer, resource string,
	open func(*apiClient, string) source, to tableOf[T]) (progress bool, err error) {
	client, err := a.client()
	if err != nil {
		return false, err
	}
	from, selector := open(client, resource), ""
	if resource == "pods" {
		selector = unfinished
	}
	revision, err := list(ctx, a, from, selector, to)
	if err != nil {
		return false, a.failure(client, "listing the "+resource, "list on "+resource, err, "")
	}
	throttled := retry.Backoff{Min: a.cfg.RetryInterval, Max: 32 * a.cfg.RetryInterval}
	for resumed := false; ; resumed = true {
		next, err := follow(ctx, a, from, selector, revision, resumed, to)
		if next != revision {
			progress = true
			throttled.Reset()
		}
		if apierrors.IsTooManyRequests(err) { // the revision is still good, and a list would add to the overload
			interrupted(a, resource, to, a.failure(client, "watching the "+resource, "watch on "+resource, err, ""))
			if !retry.Sleep(ctx, retry.Jitter(throttled.Next())) {
				return progress, ctx.Err()
			}
			revision = next
			continue
		}
		if apierrors.IsResourceExpired(err) || apierrors.IsGone(err) { // the API server no longer has that revision
			return progress, nil
		}
		if err != nil {
			return progress, a.failure(client, "watching the "+resource, "watch on "+resource, err, "")
		}
		if next == revision { // closed without an event: back off before the next request
			return progress, nil
		}
		revision = next
	}
}

// list reads the objects that match the field selector, page by page.
func list[T metav1.Object](ctx context.Context, a *apiServer, from source, selector string,
	to tableOf[T]) (revision string, err error) {
	to.begin()
	revision, err = eachPage(ctx, from, metav1.ListOptions{Limit: listPage, FieldSelector: selector}, a.cfg.ListTimeout,
		func(page []T) (isNew bool, err error) {
			before := to.len()
			for _, m := range page {
				to.listed(m)
			}
			n := to.len()
			if n > maxPods {
				return true, fmt.Errorf("the Kubernetes API server listed more than %d objects, which is the most "+
					"that a member can watch", maxPods)
			}
			return n > before, nil
		})
	if err == nil {
		to.commit()
	}
	return revision, err
}

// eachPage reads a list to its end; timeout applies to each page. An empty page with a continue token is not the last
// one, because the API server may have scanned a range without matches. visit reports whether a page had new objects.
func eachPage[T metav1.Object](ctx context.Context, from source, opts metav1.ListOptions, timeout time.Duration,
	visit func([]T) (isNew bool, err error)) (revision string, err error) {
	for idle := 0; ; {
		pctx, cancel := context.WithTimeout(ctx, timeout)
		items, page, err := readPage[T](pctx, from, opts)
		cancel()
		if err != nil {
			return "", err
		}
		isNew, err := visit(items)
		if err != nil {
			return "", err
		}
		if page.GetContinue() == "" {
			return page.GetResourceVersion(), nil
		}
		if idle++; isNew {
			idle = 0
		}
		if idle > maxIdlePages || idle > 0 && page.GetContinue() == opts.Continue {
			return "", errors.New("gave up listing Kubernetes objects, because the API server keeps returning pages " +
				"with no new objects")
		}
		opts.Continue = page.GetContinue()
	}
}

func readPage[T metav1.Object](ctx context.Context, from source,
	opts metav1.ListOptions) (items []T, page metav1.ListInterface, err error) {
	answer, err := from.list(ctx, opts)
	if err != nil {
		return nil, nil, err
	}
	if page, err = meta.ListAccessor(answer); err != nil {
		return nil, nil, err
	}
	err = meta.EachListItem(answer, func(o runtime.Object) error {
		m, ok := o.(T)
		if !ok {
			return fmt.Errorf("the API server's list contains an object of unexpected type %T", o)
		}
		items = append(items, m)
		return nil
	})
	return items, page, err
}

// follow watches from the revision until the API server closes the watch, and returns the last revision seen. resumed
// says that the revision is from an earlier watch.
func follow[T metav1.Object](ctx context.Context, a *apiServer, from source, selector, revision string, resumed bool,
	to tableOf[T]) (string, error) {
	var wg sync.WaitGroup
	defer wg.Wait()

	// The duration is random, so that members do not all reconnect at once. We enforce it ourselves as well: an API
	// server that stays silent and ignores the timeout would make us believe that no pod ends.
	last := a.cfg.WatchTime + rand.N(a.cfg.WatchTime)
	ctx, cancel := context.WithTimeout(ctx, last+a.cfg.WatchTime/10)
	defer cancel()
	seconds := int64(last/time.Second) + 1
	w, err := from.watch(ctx, metav1.ListOptions{
		FieldSelector: selector, ResourceVersion: revision, AllowWatchBookmarks: true, TimeoutSeconds: &seconds,
	})
	if err != nil {
		return revision, err
	}
	defer w.Stop()

	var ahead atomic.Bool
	if resumed {
		start := revision
		wg.Go(func() { // the request may have to wait behind TokenReviews, which must delay no event
			if isAhead(ctx, from, start) {
				ahead.Store(true)
				w.Stop()
			}
		})
	}

	to.setState(true, nil)
	for ev := range w.ResultChan() {
		if ahead.Load() { // stopping the watch may cause an error event, which is no fault of the API server
			break
		}
		if ev.Type == watch.Error {
			return revision, apierrors.FromObject(ev.Object)
		}
		m, ok := ev.Object.(T)
		if !ok {
			return revision, fmt.Errorf("%w: the Kubernetes API server sent an object of unexpected type %T. The "+
				"watch restarts automatically",
				identity.ErrUnavailable, ev.Object)
		}
		revision = m.GetResourceVersion()
		switch ev.Type {
		case watch.Bookmark:
		case watch.Deleted:
			to.drop(m)
		default:
			to.put(m)
		}
	}
	if ahead.Load() {
		return revision, apierrors.NewResourceExpired("the API server's revision has gone back")
	}
	return revision, nil
}

// isAhead reports whether the API server has not reached the revision, as after a restore of etcd. It accepts a watch
// from such a revision, and silently leaves out every event until it gets there. If the request fails, only the watch's
// deadline ends that silence.
func isAhead(ctx context.Context, from source, revision string) bool {
	_, page, err := readPage[metav1.Object](ctx, from, metav1.ListOptions{Limit: 1})
	if err != nil {
		return false
	}
	order, err := resourceversion.CompareResourceVersion(revision, page.GetResourceVersion())
	return err == nil && order > 0
}
