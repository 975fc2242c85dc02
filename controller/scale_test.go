package controller

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/util/workqueue"
	"sigs.k8s.io/controller-runtime/pkg/event"
	"sigs.k8s.io/controller-runtime/pkg/handler"
	"sigs.k8s.io/controller-runtime/pkg/reconcile"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// crowd is many WorkloadIdentities, of which the controller knows by watches alone.
type crowd struct {
	*kubeWorld
	queue  workqueue.TypedRateLimitingInterface[reconcile.Request]
	events handler.EventHandler
	looks  int
}

func newCrowd(t *testing.T, n int) *crowd {
	t.Helper()
	c := &crowd{
		queue: workqueue.NewTypedRateLimitingQueue(workqueue.DefaultTypedControllerRateLimiter[reconcile.Request]()),
	}
	t.Cleanup(c.queue.ShutDown)
	c.kubeWorld = newKubeWorldOf(t, time.Hour, func(name string) { c.queue.Add(requestFor(name)) })
	c.events = identityEvents(c.ids.claims)
	c.member.tell = func(change identity.Change) { c.ids.entries.applyChanges([]identity.Change{change}) }
	c.deliverEvents()
	for i := range n {
		c.make(one(i))
	}
	c.work()
	return c
}

func one(i int) *v1alpha1.WorkloadIdentity {
	w := webIdentity()
	w.Name = fmt.Sprintf("w%d", i)
	w.Spec.SPIFFEIDTemplate = fmt.Sprintf("spiffe://example.org/apps/{k8s:ns}/web-%d", i)
	if i == 4 {
		w.Spec.PodSelector.MatchLabels["app"] = "four"
	}
	return w
}

func (c *crowd) make(w *v1alpha1.WorkloadIdentity) {
	c.t.Helper()
	c.create(w)
	c.events.Create(c.t.Context(), event.CreateEvent{Object: w}, c.queue)
}

func (c *crowd) edit(w *v1alpha1.WorkloadIdentity, f func(*v1alpha1.WorkloadIdentitySpec)) {
	c.t.Helper()
	old := w.DeepCopyObject().(*v1alpha1.WorkloadIdentity)
	f(&w.Spec)
	w.Generation++
	c.update(w)
	e := event.UpdateEvent{ObjectOld: old, ObjectNew: w}
	if !specOnly().Update(e) {
		c.t.Fatal("a change of the spec is not looked at")
	}
	c.events.Update(c.t.Context(), e, c.queue)
}

// work looks at all that is queued, and returns what was asked of the API server and of the member.
func (c *crowd) work() (kube, member int) {
	c.t.Helper()
	c.asked, c.member.asked, c.looks = 0, 0, 0
	for c.queue.Len() > 0 {
		req, _ := c.queue.Get()
		c.looks++
		if _, err := c.identities.Reconcile(c.t.Context(), req); err != nil {
			c.t.Errorf("%s: %v", req.Name, err)
		}
		c.queue.Done(req)
	}
	return c.asked, c.member.asked
}

func (c *crowd) is(name, reason string) *v1alpha1.WorkloadIdentity {
	c.t.Helper()
	w := &v1alpha1.WorkloadIdentity{}
	if err := c.c.Get(c.t.Context(), types.NamespacedName{Name: name}, w); err != nil {
		c.t.Fatal(err)
	}
	if got := meta.FindStatusCondition(w.Status.Conditions, conditionReady); got == nil || got.Reason != reason {
		c.t.Errorf("%s is %+v, want %s", name, got, reason)
	}
	return w
}

// TestCrowd: unchanged resources cost nothing, and the cost of a change does not depend on the number of resources.
func TestCrowd(t *testing.T) {
	type cost struct{ kube, member, looks int }
	var first map[string]cost
	for _, n := range []int{20, 2000} {
		c := newCrowd(t, n)
		if c.asked != 2*n || c.member.asked != n+2 || c.looks != n {
			t.Errorf("%d new resources: %d requests to the API server, %d to the member, in %d looks; "+
				"want a finalizer, a status and an entry for each", n, c.asked, c.member.asked, c.looks)
		}
		costs := map[string]cost{}
		after := func(what string, f func()) {
			t.Helper()
			f()
			kube, member := c.work()
			costs[what] = cost{kube, member, c.looks}
		}
		after("nothing", func() {
			for _, one := range c.ids.claims.list() {
				c.queue.Add(requestFor(one.name))
			}
		})
		if got := costs["nothing"]; got.kube+got.member != 0 || got.looks != n {
			t.Errorf("%d resources at rest: %+v", n, got)
		}
		delete(costs, "nothing")
		after("another one", func() { c.make(one(n)) })
		after("another hint", func() {
			c.edit(c.is("w1", reasonReady), func(s *v1alpha1.WorkloadIdentitySpec) { s.Hint = "other" })
		})
		after("another's ID", func() {
			c.edit(c.is("w2", reasonReady), func(s *v1alpha1.WorkloadIdentitySpec) {
				s.SPIFFEIDTemplate = one(1).Spec.SPIFFEIDTemplate
			})
		})
		c.is("w2", reasonConflict)
		after("which that gives up", func() {
			c.edit(c.is("w1", reasonReady), func(s *v1alpha1.WorkloadIdentitySpec) { s.SPIFFEIDTemplate += "-more" })
		})
		c.is("w2", reasonReady)
		after("an operator's entry elsewhere", func() {
			_, err := c.member.CreateEntry(t.Context(),
				&adminv1.Entry{Selectors: []string{"k8s:ns:ops"}, SpiffeId: "spiffe://example.org/ops"})
			if err != nil {
				t.Fatal(err)
			}
		})
		after("an entry changed by hand", func() {
			e := clonedEntry(c.member.entries[c.is("w3", reasonReady).Status.Entries[0]])
			e.Hint = "by hand"
			if _, err := c.member.UpdateEntry(t.Context(), e); err != nil {
				t.Fatal(err)
			}
		})
		if e := c.member.entries[c.is("w3", reasonReady).Status.Entries[0]]; e.Hint != "web" {
			t.Errorf("what was changed by hand stays: %v", e)
		}
		after("a pod more", func() {
			pod := &corev1.Pod{
				ObjectMeta: metav1.ObjectMeta{
					Namespace: "shop", Name: "new", UID: "new", Labels: map[string]string{"app": "four"},
				},
			}
			if err := c.c.Create(t.Context(), pod); err != nil {
				t.Fatal(err)
			}
			c.ids.census.pods.put(&metav1.PartialObjectMetadata{ObjectMeta: pod.ObjectMeta})
			c.ids.census.compare()
		})
		if n := c.is("w4", reasonReady).Status.PodsMatched; n != 1 {
			t.Errorf("%d pods match, want the new one", n)
		}
		if first == nil {
			first = costs
		}
		for what, got := range costs {
			if got != first[what] || got.kube > 3 || got.member > 2 || got.looks > 3 {
				t.Errorf("%s costs %+v among %d resources, %+v among few", what, got, n, first[what])
			}
		}
		t.Logf("%d resources: %+v", n, costs)
	}
}

// TestCrowdAtOnce: of two that ask for the same ID the older one has it, whichever is known of first.
func TestCrowdAtOnce(t *testing.T) {
	c := newCrowd(t, 3)
	young, old := one(100), one(100)
	young.Name, old.Name = "b", "a"
	c.make(young)
	c.work()
	c.is("b", reasonReady)
	c.make(old)
	c.work()
	c.is("a", reasonReady)
	c.is("b", reasonConflict)
	c.delete(old)
	gone := &v1alpha1.WorkloadIdentity{}
	if err := c.c.Get(t.Context(), types.NamespacedName{Name: "a"}, gone); err != nil {
		t.Fatal(err)
	}
	c.events.Update(t.Context(), event.UpdateEvent{ObjectOld: old, ObjectNew: gone}, c.queue)
	c.work()
	c.is("b", reasonReady)
	if c.there(old) || len(c.member.entries) != 4 {
		t.Errorf("%d entries of four resources", len(c.member.entries))
	}
}

// TestCrowdBehind: a version of a resource that the controller has replaced itself is not worked on again.
func TestCrowdBehind(t *testing.T) {
	p := newSuperseded()
	p.add("a", "1", "2", "3")
	p.add("b", "1", "1", "1")
	if !p.has("a", "1") || !p.has("a", "2") || p.has("b", "1") || p.has("a", "3") || p.has("a", "1") {
		t.Error("want the versions before the last one, until that is seen")
	}
	p.add("a", "3", "3", "")
	if !p.has("a", "3") {
		t.Error("what was let go is taken for new")
	}
}

// TestLetGoLater: a resource that could not be let go while the API server was away is let go when it is back.
func TestLetGoLater(t *testing.T) {
	w := newKubeWorld(t)
	obj := webIdentity()
	w.create(obj)
	w.settles(obj, reasonReady)
	w.delete(obj)
	w.fault = errors.New("connection refused")
	if _, err := w.follow(obj); err == nil || !w.there(obj) {
		t.Fatal("it is gone, or nothing will try again", err)
	}
	w.fault = nil
	w.expectReleased(obj)
}

// TestTemplates: the tree finds the same templates as a linear search.
func TestTemplates(t *testing.T) {
	parts := []string{"a", "b", "a-b", "{k8s:ns}", "{k8s:sa}", "a-{k8s:ns}", "{k8s:ns}-b", "{", "}{"}
	r := rand.New(rand.NewPCG(1, 2))
	random := func() string {
		out := "spiffe://x"
		for range r.IntN(4) {
			out += "/" + parts[r.IntN(len(parts))]
		}
		return out
	}
	var tree templates[string]
	all := map[string]string{}
	found := 0
	for i := range 3000 {
		key := fmt.Sprint(r.IntN(200))
		if old, ok := all[key]; ok {
			tree.drop(old, key)
			delete(all, key)
		}
		if i%3 > 0 {
			all[key] = random()
			tree.put(all[key], key, key)
		}
		ask := random()
		var got, want []string
		tree.overlapping(ask, func(key string) { got = append(got, key) })
		for key, one := range all {
			if overlap(one, ask) {
				want = append(want, key)
			}
		}
		slices.Sort(got)
		slices.Sort(want)
		if !slices.Equal(got, want) {
			t.Fatalf("%s overlaps with %q, want %q of %v", ask, got, want, all)
		}
		found += len(got)
	}
	for _, key := range slices.Collect(maps.Keys(all)) {
		tree.drop(all[key], key)
	}
	if found == 0 || len(tree.root.plain)+len(tree.root.open)+len(tree.root.here) != 0 {
		t.Errorf("%d found; left in the tree: %+v", found, tree.root)
	}
}

// TestMembersAway: while no member can be asked, resources at rest stay as they are, and so they do when one is back.
func TestMembersAway(t *testing.T) {
	c := newCrowd(t, 3)
	c.ids.kubeChanged(t.Context())
	for _, fault := range []error{nil, identity.ErrUnavailable, identity.ErrUnavailable, nil} {
		c.member.fault = fault
		if c.ids.kubeChanged(t.Context()) {
			t.Errorf("every resource is looked at, and says so: %v", fault)
		}
	}
	c.member.clusters["main"].DefaultId = "/other/{k8s:ns}/{k8s:sa}"
	if !c.ids.kubeChanged(t.Context()) {
		t.Error("nobody looks whether resources are refused now")
	}
}

// forgetful is a member whose first answer is lost.
type forgetful struct {
	*fakeMember
	lost bool
}

func (f *forgetful) CreateEntry(ctx context.Context, e *adminv1.Entry, _ ...grpc.CallOption) (*adminv1.Entry, error) {
	for _, have := range f.entries {
		if have.SpiffeId == e.SpiffeId && slices.Equal(have.Selectors, e.Selectors) {
			return nil, api.ToStatus(fmt.Errorf("%w: entry %s has the same selectors and the same SPIFFE ID",
				identity.ErrExists, have.Id))
		}
	}
	out, err := f.fakeMember.CreateEntry(ctx, e)
	if err == nil && !f.lost {
		f.lost = true
		return nil, api.ToStatus(identity.ErrUnavailable)
	}
	return out, err
}

// TestLostAnswer: the controller recognizes its own entry although the response to its creation was lost.
func TestLostAnswer(t *testing.T) {
	w := newKubeWorldOf(t, time.Hour, func(string) {})
	w.ids.cfg.Admin = &forgetful{fakeMember: w.member}
	obj := webIdentity()
	w.create(obj)
	w.settles(obj, reasonFailed)
	w.settles(obj, reasonFailed)
	w.settles(obj, reasonReady)
	if len(w.member.entries) != 1 || len(obj.Status.Entries) != 1 {
		t.Errorf("%d entries, and the resource names %q", len(w.member.entries), obj.Status.Entries)
	}
	// Another owner's entry stays a conflict, and does not cause repeated lists.
	other := webIdentity()
	other.Name, other.Spec.SPIFFEIDTemplate = "other", "spiffe://example.org/ns/{k8s:ns}/sa/{k8s:sa}"
	third := other.DeepCopyObject().(*v1alpha1.WorkloadIdentity)
	third.Name = "third"
	w.create(other)
	w.create(third)
	w.settles(other, reasonReady)
	w.settles(third, reasonConflict, "the same selectors")
	before := w.member.asked
	w.settles(third, reasonConflict)
	if n := w.member.asked - before; n != 0 {
		t.Errorf("%d questions for a resource that another is in the way of", n)
	}
}
