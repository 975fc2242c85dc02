package controller

import (
	"context"
	"sync"
	"time"

	"k8s.io/client-go/util/workqueue"
	"sigs.k8s.io/controller-runtime/pkg/reconcile"
	"sigs.k8s.io/controller-runtime/pkg/source"

	"countersign.io/countersign/identity"
)

// feed passes on the changes of the trust domain's state.
type feed struct {
	watch func(ctx context.Context, f func([]identity.Change)) error

	mu   sync.Mutex
	subs []func([]identity.Change)
}

// newFeed returns a feed. Without a watch, the feed reports a Reset periodically.
func newFeed(watch func(context.Context, func([]identity.Change)) error, every time.Duration) *feed {
	if watch == nil {
		watch = func(ctx context.Context, f func([]identity.Change)) error {
			tick := time.NewTicker(every)
			defer tick.Stop()
			for {
				f([]identity.Change{{Reset: true}})
				select {
				case <-ctx.Done():
					return nil
				case <-tick.C:
				}
			}
		}
	}
	return &feed{watch: watch}
}

// on subscribes to all changes, in order. It must be called before the feed starts.
func (f *feed) on(sub func([]identity.Change)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.subs = append(f.subs, sub)
}

// Start implements manager.Runnable.
func (f *feed) Start(ctx context.Context) error {
	err := f.watch(ctx, func(changes []identity.Change) {
		f.mu.Lock()
		defer f.mu.Unlock()
		for _, sub := range f.subs {
			sub(changes)
		}
	})
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// kicker is a source of requests that are not caused by an object of Kubernetes.
type kicker struct {
	mu      sync.Mutex
	waiting map[reconcile.Request]struct{} // for the queue
	queue   workqueue.TypedRateLimitingInterface[reconcile.Request]
}

func (k *kicker) source() source.Source {
	return source.Func(func(_ context.Context, q workqueue.TypedRateLimitingInterface[reconcile.Request]) error {
		k.mu.Lock()
		defer k.mu.Unlock()
		k.queue = q
		for req := range k.waiting {
			q.Add(req)
		}
		k.waiting = nil
		return nil
	})
}

// kick enqueues a name.
func (k *kicker) kick(name string) { k.kickRequest(requestFor(name)) }

func (k *kicker) kickRequest(req reconcile.Request) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.queue == nil {
		if k.waiting == nil {
			k.waiting = map[reconcile.Request]struct{}{}
		}
		k.waiting[req] = struct{}{}
		return
	}
	k.queue.Add(req)
}
