package controller

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	"sigs.k8s.io/controller-runtime/pkg/client"

	"countersign.io/countersign/controller/v1alpha1"
)

// cluster is an API server's pods and namespaces.
type cluster struct {
	client.WithWatch // nil: other methods are not called

	mu      sync.Mutex
	all     map[string][]metav1.PartialObjectMetadata // by kind, on pages of one
	watches map[string]*watch.FakeWatcher
	lists   int
	fault   error // of lists
	refuses error // of watches
}

func (c *cluster) List(_ context.Context, list client.ObjectList, opts ...client.ListOption) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	l, o := list.(*metav1.PartialObjectMetadataList), (&client.ListOptions{}).ApplyOptions(opts)
	all, from := c.all[l.Kind], 0
	if _, err := fmt.Sscan("0"+o.Continue, &from); err != nil {
		return err
	}
	if from == 0 {
		c.lists++
	}
	l.ResourceVersion = "1"
	if from < len(all) {
		l.Items = all[from : from+1]
	}
	if from+1 < len(all) {
		l.Continue = fmt.Sprint(from + 1)
	}
	return c.fault
}

func (c *cluster) Watch(ctx context.Context, list client.ObjectList, _ ...client.ListOption) (watch.Interface, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.refuses != nil {
		return nil, c.refuses
	}
	w := watch.NewFakeWithChanSize(100, false)
	c.watches[list.(*metav1.PartialObjectMetadataList).Kind] = w
	context.AfterFunc(ctx, w.Stop)
	return w, nil
}

func object(namespace, name, version string, labels ...string) metav1.PartialObjectMetadata {
	m := metav1.PartialObjectMetadata{
		ObjectMeta: metav1.ObjectMeta{
			Namespace: namespace, Name: name, UID: types.UID(namespace + name), ResourceVersion: version,
			Labels: map[string]string{},
		},
	}
	for i := 0; i < len(labels); i += 2 {
		m.Labels[labels[i]] = labels[i+1]
	}
	return m
}

func choosing(pods, namespaces *metav1.LabelSelector) *v1alpha1.WorkloadIdentity {
	return &v1alpha1.WorkloadIdentity{
		ObjectMeta: metav1.ObjectMeta{Name: "w"},
		Spec:       v1alpha1.WorkloadIdentitySpec{PodSelector: pods, NamespaceSelector: namespaces},
	}
}

func with1(key, value string) *metav1.LabelSelector {
	return &metav1.LabelSelector{MatchLabels: map[string]string{key: value}}
}

// TestCensus: the counts follow a list and a watch, without requests per resource.
func TestCensus(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		kube := &cluster{watches: map[string]*watch.FakeWatcher{}, all: map[string][]metav1.PartialObjectMetadata{
			"NamespaceList": {
				object("", "red", "1", "team", "red", nameLabel, "red"),
				object("", "blue", "1", "team", "blue", nameLabel, "blue"),
			},
			"PodList": {
				object("red", "a", "1", "app", "web", "tier", "x"), object("red", "b", "1", "app", "web"),
				object("blue", "c", "1", "app", "web"), object("blue", "d", "1"),
			},
		}}
		var told []string
		all := newClaims()
		c := newCensus(kube, all, slog.New(slog.DiscardHandler), time.Minute, func(name string) {
			kube.mu.Lock()
			defer kube.mu.Unlock()
			told = append(told, name)
		})
		ctx, stop := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- c.Start(ctx) }()
		synctest.Wait()
		counts := func(what string, w *v1alpha1.WorkloadIdentity, want int64) {
			t.Helper()
			if n, known, err := c.count(w.Name, selectionOf(w)); n != want || !known || err != nil {
				t.Errorf("%s: %d, %t, %v; want %d", what, n, known, err, want)
			}
		}
		anyOf := &metav1.LabelSelector{
			MatchExpressions: []metav1.LabelSelectorRequirement{
				{Key: "app", Operator: "In", Values: []string{"web", "api"}}, {Key: "app", Operator: "Exists"},
			},
		}
		counts("by a label", choosing(with1("app", "web"), nil), 3)
		counts("by none that there is", choosing(with1("app", "db"), nil), 0)
		counts("by one of several values", choosing(anyOf, nil), 3)
		counts("in a team's namespaces", choosing(with1("app", "web"), with1("team", "red")), 2)
		counts("in one namespace", choosing(with1("app", "web"), with1(nameLabel, "blue")), 1)
		counts("all of one namespace", choosing(nil, with1(nameLabel, "blue")), 2)
		counts("all of a team's", choosing(nil, with1("team", "red")), 2)

		pods := func() *watch.FakeWatcher {
			kube.mu.Lock()
			defer kube.mu.Unlock()
			return kube.watches["PodList"]
		}
		event := func(f func(*watch.FakeWatcher, *metav1.PartialObjectMetadata), m metav1.PartialObjectMetadata) {
			f(pods(), &m)
			synctest.Wait()
		}
		web := choosing(with1("app", "web"), nil)
		all.put(web)
		counts("before", web, 3)
		event(func(w *watch.FakeWatcher, m *metav1.PartialObjectMetadata) { w.Add(m) },
			object("red", "new", "2", "app", "web"))
		event(func(w *watch.FakeWatcher, m *metav1.PartialObjectMetadata) { w.Modify(m) },
			object("red", "a", "3", "app", "api"))
		event(func(w *watch.FakeWatcher, m *metav1.PartialObjectMetadata) { w.Delete(m) },
			object("blue", "c", "4", "app", "web"))
		time.Sleep(countEvery)
		synctest.Wait()
		if !slices.Equal(told, []string{"w"}) {
			t.Errorf("told of %q, want the one whose pods are others than it says", told)
		}
		counts("after three changes", web, 2)
		time.Sleep(time.Hour + time.Second) // between two comparisons
		synctest.Wait()
		if kube.lists != 2 || len(told) != 1 {
			t.Errorf("%d lists, told %d times", kube.lists, len(told))
		}

		// A label that nobody named before: the pods are listed again, once.
		tier := choosing(with1("tier", "x"), nil)
		all.put(tier)
		if _, known, err := c.count("w", selectionOf(tier)); known || err != nil {
			t.Errorf("a label that is not kept: %t, %v", known, err)
		}
		synctest.Wait()
		if kube.lists != 3 || len(told) != 2 {
			t.Errorf("%d lists, told %d times", kube.lists, len(told))
		}
		counts("by the new label", tier, 1)
		if there, err := c.hasNamespace(ctx, "red"); !there || err != nil {
			t.Errorf("namespace red: %t, %v", there, err)
		}
		if there, err := c.hasNamespace(ctx, "green"); there || err != nil {
			t.Errorf("namespace green: %t, %v", there, err)
		}

		// With permission to list but not to watch, the counts are refreshed every minute.
		kube.mu.Lock()
		kube.refuses = apierrors.NewForbidden(schema.GroupResource{}, "", errors.New("no"))
		kube.all["PodList"] = nil
		before := kube.lists
		kube.mu.Unlock()
		pods().Stop()
		time.Sleep(10*time.Minute + 10*time.Second)
		counts("without the right to watch", tier, 0)
		if n := kube.lists - before; n < 9 || n > 12 {
			t.Errorf("%d lists in ten minutes without the right to watch pods", n)
		}
		stop()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

// TestCensusRefused: without permission to list pods, each resource reports the error.
func TestCensusRefused(t *testing.T) {
	kube := &cluster{fault: apierrors.NewForbidden(schema.GroupResource{Resource: "pods"}, "", errors.New("no"))}
	c := newCensus(kube, newClaims(), slog.New(slog.DiscardHandler), time.Minute, func(string) {})
	web := selectionOf(choosing(with1("app", "web"), nil))
	if _, known, err := c.count("w", web); known || err != nil {
		t.Errorf("before it was tried: %t, %v", known, err)
	}
	if _, err := c.listPods(t.Context(), func() {}); err == nil {
		t.Error("listed")
	}
	if _, _, err := c.count("w", web); err == nil {
		t.Error("nothing says that pods cannot be counted")
	}
	if _, err := c.listNamespaces(t.Context()); err == nil {
		t.Error("listed")
	}
	if _, err := c.hasNamespace(t.Context(), "red"); err == nil {
		t.Error("nothing says that namespaces are not known")
	}
}

// TestReading: a response is requested once, and again when it is stale. Waiters share it, or its error.
func TestReading(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		asked := 0
		var fault error
		r := newCached(time.Minute, func(context.Context) (int, error) {
			asked++
			n := asked
			time.Sleep(time.Second)
			return n, fault
		})
		all := func(want int, werr error) {
			t.Helper()
			var wg sync.WaitGroup
			for range 100 {
				wg.Go(func() {
					if n, err := r.get(t.Context()); !errors.Is(err, werr) || werr == nil && n < want {
						t.Errorf("%d, %v; want %d, %v", n, err, want, werr)
					}
				})
			}
			wg.Wait()
		}
		all(1, nil)
		all(1, nil)
		if asked != 1 {
			t.Errorf("asked %d times", asked)
		}
		r.forget()
		all(2, nil)
		time.Sleep(time.Minute)
		all(3, nil)
		if asked != 3 {
			t.Errorf("asked %d times", asked)
		}
		fault = errors.New("away")
		r.forget()
		all(0, fault)
		if asked > 5 { // the first one, and one for those who came while it asked
			t.Errorf("a hundred asked %d times in vain", asked-3)
		}
		fault = nil
		go func() { // a value that is invalidated during the read is read again
			time.Sleep(500 * time.Millisecond)
			r.forget()
		}()
		before := asked
		all(before+1, nil)
		all(before+2, nil)
		if asked != before+2 {
			t.Errorf("asked %d times, want again for what changed meanwhile", asked-before)
		}
	})
}
