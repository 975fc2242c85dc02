package controller

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/watch"
	"sigs.k8s.io/controller-runtime/pkg/client"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

const (
	// countEvery is how often the pod counts are compared with those in the resources' statuses.
	countEvery = 15 * time.Second
	listPage   = 1000
	// watchRetry is the first pause after a watch that failed.
	watchRetry = time.Second
)

// census caches the namespaces and the pods' labels for all resources. It uses one list and one watch per kind, and no
// request per resource. If the controller may only list, it lists again every minute.
type census struct {
	api     client.WithWatch
	claims  *claims
	log     *slog.Logger
	every   time.Duration // between two lists where watching is refused
	enqueue func(name string)

	mu               sync.Mutex
	pods             *pods
	podFault         error  // why there are no pods
	more             func() // ends the watch of pods when a resource needs labels that it does not keep
	keys             map[string]struct{}
	namespaces       map[string]labels.Set // nil: not known
	spaceFault       error
	namespacesListed chan struct{}     // closed once the first list of namespaces came to an end
	reported         map[string]answer // the count last given to each resource, by name
}

// answer is the result of counting a resource's pods.
type answer struct {
	n     int64
	known bool
	fault string
}

func newCensus(api client.WithWatch, c *claims, log *slog.Logger, every time.Duration, enqueue func(string)) *census {
	out := &census{
		api: api, claims: c, log: log, every: every, enqueue: enqueue, namespacesListed: make(chan struct{}),
		reported: map[string]answer{}, keys: map[string]struct{}{},
	}
	for _, usual := range []string{
		"app", "k8s-app", "app.kubernetes.io/name", "app.kubernetes.io/instance", "app.kubernetes.io/component",
	} {
		out.keys[usual] = struct{}{}
	}
	return out
}

// Start implements manager.Runnable.
func (c *census) Start(ctx context.Context) error {
	var wg sync.WaitGroup
	wg.Go(func() { c.follow(ctx, "Namespace", c.watchNamespaces) })
	wg.Go(func() { c.follow(ctx, "Pod", c.watchPods) })
	tick := time.NewTicker(countEvery)
	defer tick.Stop()
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-tick.C:
			c.compare()
		}
	}
	wg.Wait()
	return nil
}

// errMoreLabels ends a watch that does not keep all the labels that are needed now.
var errMoreLabels = errors.New("the controller is restarting its watch of pods because resources now select on " +
	"additional pod labels. No action is needed")

// follow lists and watches one kind again and again until ctx ends.
func (c *census) follow(ctx context.Context, kind string, once func(context.Context) (progress bool, err error)) {
	for wait := watchRetry; ctx.Err() == nil; wait = min(2*wait, c.every) {
		progress, err := once(ctx)
		if ctx.Err() != nil || errors.Is(err, errMoreLabels) {
			continue
		}
		if progress {
			wait = watchRetry
		}
		if apierrors.IsForbidden(err) {
			wait = c.every
		}
		c.log.Debug("the watch that counts matching pods ended", "kind", kind, "error", err, "again_in", wait)
		retry.Sleep(ctx, wait)
	}
}

func (c *census) watchNamespaces(ctx context.Context) (progress bool, err error) {
	revision, err := c.listNamespaces(ctx)
	if err != nil {
		return false, err
	}
	return c.watch(ctx, "Namespace", revision, func(m *metav1.PartialObjectMetadata, gone bool) {
		if delete(c.namespaces, m.Name); !gone {
			c.namespaces[m.Name] = maps.Clone(m.Labels)
		}
	})
}

func (c *census) listNamespaces(ctx context.Context) (revision string, err error) {
	all := map[string]labels.Set{}
	revision, err = c.list(ctx, "Namespace", func(m *metav1.PartialObjectMetadata) { all[m.Name] = m.Labels })
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.spaceFault = err; err == nil {
		c.namespaces = all
	}
	select {
	case <-c.namespacesListed:
	default:
		close(c.namespacesListed)
	}
	return revision, err
}

func (c *census) watchPods(ctx context.Context) (progress bool, err error) {
	watching, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	// new labels stop only the watch, so a list always finishes
	revision, err := c.listPods(ctx, func() { stop(errMoreLabels) })
	if err != nil {
		return false, err
	}
	c.compare()
	progress, err = c.watch(watching, "Pod", revision, func(m *metav1.PartialObjectMetadata, gone bool) {
		if c.pods.drop(m); !gone {
			c.pods.put(m)
		}
	})
	if errors.Is(context.Cause(watching), errMoreLabels) {
		return true, errMoreLabels
	}
	return progress, err
}

func (c *census) listPods(ctx context.Context, more func()) (revision string, err error) {
	c.mu.Lock()
	next := newPods(maps.Clone(c.keys))
	c.more = more
	c.mu.Unlock()
	revision, err = c.list(ctx, "Pod", next.put)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.podFault = err; err == nil {
		c.pods = next
	}
	return revision, err
}

func metaList(kind string) *metav1.PartialObjectMetadataList {
	list := &metav1.PartialObjectMetadataList{}
	list.SetGroupVersionKind(corev1.SchemeGroupVersion.WithKind(kind + "List"))
	return list
}

// list reads all objects of a kind by pages, so that they are not all in memory at once.
func (c *census) list(ctx context.Context, kind string,
	f func(*metav1.PartialObjectMetadata)) (revision string, err error) {
	for token := ""; ; {
		page := metaList(kind)
		if err := c.api.List(ctx, page, &client.ListOptions{Limit: listPage, Continue: token}); err != nil {
			return "", err
		}
		for i := range page.Items {
			f(&page.Items[i])
		}
		if token = page.Continue; token == "" {
			return page.ResourceVersion, nil
		}
	}
}

// watch follows events from a revision until the revision expires or a watch closes without events. It holds c.mu while
// it calls f.
func (c *census) watch(ctx context.Context, kind, revision string,
	f func(m *metav1.PartialObjectMetadata, gone bool)) (progress bool, err error) {
	for {
		w, err := c.api.Watch(ctx, metaList(kind),
			&client.ListOptions{Raw: &metav1.ListOptions{ResourceVersion: revision, AllowWatchBookmarks: true}})
		if err != nil {
			return progress, err
		}
		before := revision
		for ev := range w.ResultChan() {
			m, ok := ev.Object.(*metav1.PartialObjectMetadata)
			if !ok {
				w.Stop()
				return progress, apierrors.FromObject(ev.Object)
			}
			if revision = m.ResourceVersion; ev.Type != watch.Bookmark {
				c.mu.Lock()
				f(m, ev.Type == watch.Deleted)
				c.mu.Unlock()
			}
		}
		w.Stop()
		if ctx.Err() != nil || revision == before { // closed without an event: back off before the next request
			return progress, ctx.Err()
		}
		progress = true
	}
}

// hasNamespace reports whether the namespace exists.
func (c *census) hasNamespace(ctx context.Context, namespace string) (bool, error) {
	select {
	case <-c.namespacesListed:
	case <-ctx.Done():
		return false, ctx.Err()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.namespaces == nil {
		return false, c.spaceFault
	}
	_, ok := c.namespaces[namespace]
	return ok, nil
}

// count returns how many pods match a resource's selectors. If that is not known yet, the resource is enqueued again
// later.
func (c *census) count(name string, s *selection) (n int64, known bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	lacking := false
	for _, t := range s.terms {
		if _, ok := c.keys[t.key]; !ok {
			c.keys[t.key], lacking = struct{}{}, true
		}
	}
	if lacking && c.more != nil {
		c.more()
	}
	a := c.answer(s)
	c.reported[name] = a
	if a.fault != "" {
		return 0, false, fmt.Errorf("%w: counting the pods: %s", identity.ErrUnavailable, a.fault)
	}
	return a.n, a.known, nil
}

func (c *census) answer(s *selection) answer {
	for _, t := range s.terms {
		if c.pods != nil && !c.pods.keeps(t.key) {
			return answer{fault: text(c.podFault)}
		}
	}
	if c.pods == nil || s.spaces != nil && c.namespaces == nil {
		return answer{fault: text(errors.Join(c.podFault, c.spaceFault))}
	}
	return answer{n: c.pods.count(s, c.namespaces), known: true}
}

func text(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}

// forget is for a resource that is gone.
func (c *census) forget(name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.reported, name)
}

// compare enqueues the resources whose pod count has changed.
func (c *census) compare() {
	for _, one := range c.claims.list() {
		if one.pods == nil {
			continue
		}
		c.mu.Lock()
		reported, ok := c.reported[one.name]
		other := ok && reported != c.answer(one.pods)
		c.mu.Unlock()
		if other {
			c.enqueue(one.name)
		}
	}
}
