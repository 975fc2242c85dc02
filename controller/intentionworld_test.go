package controller

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// fakeRules is a member's Intentions service.
type fakeRules struct {
	adminv1.IntentionsClient
	all               ruleSet
	revision          uint64
	now               time.Time
	asked, statuses   int // all requests, and those for IntentionStatus
	agents, delivered uint32
	silent            []string
	room              int                             // for so many rules; 0: for any number
	fault             func(*identity.Intention) error // before a write
	lost, unlisted    error                           // after a write, and of a list
	tell              func(identity.Change)
}

// set stores or, without r, deletes a rule.
func (f *fakeRules) set(id string, r *identity.Intention) {
	old := f.all[id]
	f.revision++
	if delete(f.all, id); r != nil {
		r.ID, r.Revision, f.all[id] = id, f.revision, r
	}
	f.tell(identity.Change{OldIntention: old, NewIntention: r})
}

func (f *fakeRules) write(id string, r *identity.Intention) error {
	if f.asked++; f.fault != nil {
		if err := f.fault(r); err != nil {
			return api.ToStatus(err)
		}
	}
	if r != nil && r.Expired(f.now) {
		return api.ToStatus(fmt.Errorf("%w: its expiry is past", identity.ErrInvalid))
	}
	for _, twin := range f.all {
		if r != nil && twin.ID != id && twin.ManagedBy == r.ManagedBy && areTwins(twin, r) && !twin.Expired(f.now) {
			return api.ToStatus(fmt.Errorf("%w: intention %s already has the same effect", identity.ErrExists, twin.ID))
		}
	}
	if f.room > 0 && f.all[id] == nil && len(f.all) >= f.room {
		return api.ToStatus(fmt.Errorf("%w: there is no room for this intention", identity.ErrExhausted))
	}
	f.set(id, r)
	return api.ToStatus(f.lost)
}

func (f *fakeRules) CreateIntention(_ context.Context, req *adminv1.PutIntentionRequest,
	_ ...grpc.CallOption) (*adminv1.PutIntentionResponse, error) {
	r := api.IntentionFromWire(req.Intention)
	err := f.write(fmt.Sprint("r", f.revision), &r)
	return &adminv1.PutIntentionResponse{Intention: api.IntentionToWire(&r)}, err
}

func (f *fakeRules) UpdateIntention(_ context.Context, req *adminv1.PutIntentionRequest,
	_ ...grpc.CallOption) (*adminv1.PutIntentionResponse, error) {
	r := api.IntentionFromWire(req.Intention)
	if old := f.all[r.ID]; old == nil || old.Revision != r.Revision {
		return nil, api.ToStatus(identity.ErrPrecondition)
	}
	err := f.write(r.ID, &r)
	return &adminv1.PutIntentionResponse{Intention: api.IntentionToWire(&r)}, err
}

func (f *fakeRules) DeleteIntention(_ context.Context, req *adminv1.IntentionRequest,
	_ ...grpc.CallOption) (*meshv1.Intention, error) {
	return &meshv1.Intention{}, f.write(req.Id, nil)
}

// ListIntentions has pages of three.
func (f *fakeRules) ListIntentions(_ context.Context, req *adminv1.ListIntentionsRequest,
	_ ...grpc.CallOption) (*adminv1.ListIntentionsResponse, error) {
	f.asked++
	out := &adminv1.ListIntentionsResponse{}
	for _, id := range slices.Sorted(maps.Keys(f.all)) {
		if id < req.PageToken || !strings.HasPrefix(f.all[id].ManagedBy, req.ManagedBy) {
			continue
		}
		if len(out.Intentions) == 3 {
			out.NextPageToken = id
			break
		}
		out.Intentions = append(out.Intentions, api.IntentionToWire(f.all[id]))
	}
	return out, api.ToStatus(f.unlisted)
}

func (f *fakeRules) IntentionStatus(_ context.Context, req *adminv1.IntentionStatusRequest,
	_ ...grpc.CallOption) (*adminv1.IntentionStatusResponse, error) {
	f.asked++
	f.statuses++
	out := &adminv1.IntentionStatusResponse{SilentMembers: f.silent}
	for _, id := range req.Ids {
		r := f.all[id]
		if r == nil {
			continue
		}
		s := &adminv1.IntentionStatusResponse_Status{
			Id: id, Revision: r.Revision, Agents: f.agents, Delivered: f.delivered, Waiting: []string{"node-7"},
		}
		for _, d := range f.all {
			if allows(r) && denies(d) && !d.Expired(f.now) && d.From.Matches(string(r.From)) &&
				d.To.Matches(string(r.To)) {
				s.BeatenBy = append(s.BeatenBy, d.ID)
			}
		}
		out.Statuses = append(out.Statuses, s)
	}
	return out, nil
}

// ruleWorld runs the reconciler of Intentions by a queue and a clock of its own. A namespace is reconciled only if an
// event or the reconciler asks for it.
type ruleWorld struct {
	*kubeWorld
	rules  *fakeRules
	r      *intentions
	queue  map[string]time.Time // when each request is due
	polled bool                 // the members report no changes
	wrote  func()               // is called after each change of a rule
}

func newRuleWorld(t *testing.T) *ruleWorld {
	w := &ruleWorld{kubeWorld: newKubeWorldOf(t, longResync, func(string) {}), wrote: func() {}}
	w.rules = &fakeRules{all: ruleSet{}, now: w.now, agents: 2, delivered: 2, tell: func(c identity.Change) {
		if w.wrote(); !w.polled {
			w.feed(c)
		}
	}}
	w.ids.cfg.Intentions, w.member.tell = w.rules, w.feed
	w.restart()
	return w
}

func (w *ruleWorld) enqueue(name string) { w.queue[name] = w.now }

func (w *ruleWorld) feed(c identity.Change) {
	if w.ids.entries.applyChanges([]identity.Change{c}); c.Reset || c.KubeCluster != "" {
		w.ids.kube.forget()
	}
	w.r.applyChanges([]identity.Change{c})
}

// restart forgets all that a controller holds in memory.
func (w *ruleWorld) restart() {
	w.queue = map[string]time.Time{}
	w.r = newIntentions(w.identities.client, w.identities.live, w.events, w.ids, w.enqueue)
	w.r.now = func() time.Time { return w.now }
	w.r.messages.now, w.r.spawn = w.r.now, func(f func()) { f() }
	w.feed(identity.Change{Reset: true})
	for _, o := range w.list() {
		w.enqueue(o.Namespace)
	}
}

func (w *ruleWorld) list() []v1alpha1.Intention {
	var all v1alpha1.IntentionList
	if err := w.c.List(w.t.Context(), &all); err != nil {
		w.t.Fatal(err)
	}
	return all.Items
}

// settle works until no request is due.
func (w *ruleWorld) settle() {
	w.t.Helper()
	for range 50 {
		names := slices.Sorted(maps.Keys(w.queue))
		i := slices.IndexFunc(names, func(name string) bool { return !w.queue[name].After(w.now) })
		if i < 0 {
			return
		}
		name, before := names[i], fmt.Sprint(w.list())
		delete(w.queue, name)
		res, err := w.r.Reconcile(w.t.Context(), requestFor(name))
		if _, again := w.queue[name]; again || before != fmt.Sprint(w.list()) {
			w.enqueue(name)
		} else if err != nil {
			w.queue[name] = w.now.Add(retryMost)
		} else if res.RequeueAfter > 0 {
			w.queue[name] = w.now.Add(res.RequeueAfter)
		}
	}
	w.t.Fatal("the controller does not come to rest")
}

func (w *ruleWorld) later(by time.Duration) {
	w.t.Helper()
	w.now, w.rules.now = w.now.Add(by), w.rules.now.Add(by)
	w.settle()
}

// named takes NAMESPACE/NAME, or a name in namespace shop.
func named(name string) *v1alpha1.Intention {
	if namespace, name, ok := strings.Cut(name, "/"); ok {
		return &v1alpha1.Intention{ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: name}}
	}
	return named("shop/" + name)
}

func specOf(t *testing.T, text string) (spec v1alpha1.IntentionSpec) {
	t.Helper()
	text = strings.ReplaceAll(text, "~", "spiffe://example.org")
	if err := yaml.UnmarshalStrict([]byte("{"+text+"}"), &spec); err != nil {
		t.Fatal(err)
	}
	return spec
}

// apply creates or edits a resource. In its spec, ~ stands for the trust domain's ID.
func (w *ruleWorld) apply(name, spec string) {
	w.t.Helper()
	o, write := named(name), w.create
	if w.there(o) {
		write = w.update
	}
	o.Spec = specOf(w.t, spec)
	o.Generation++
	write(o)
	w.enqueue(o.Namespace)
}

func (w *ruleWorld) remove(name string) {
	w.delete(named(name))
	w.enqueue(named(name).Namespace)
}

// holds settles and expects exactly these rules, each as "ACTION FROM TO" with short names for accounts in shop.
func (w *ruleWorld) holds(want ...string) {
	w.t.Helper()
	w.settle()
	var got []string
	short := strings.NewReplacer("spiffe://example.org/ns/shop/sa/", "", "spiffe://example.org", "")
	for _, r := range w.rules.all {
		got = append(got, short.Replace(fmt.Sprintf("%s %s %s", r.Action, r.From, r.To)))
	}
	if slices.Sort(got); !slices.Equal(got, want) {
		w.t.Errorf("the rules are %q, want %q", got, want)
	}
}

// shows settles and expects "EFFECT READY [DELIVERED]", the latter two by their reasons, and words in the messages.
func (w *ruleWorld) shows(name, want string, says ...string) *v1alpha1.Intention {
	w.t.Helper()
	w.settle()
	o := named(name)
	if err := w.c.Get(w.t.Context(), client.ObjectKeyFromObject(o), o); err != nil {
		w.t.Fatal(err)
	}
	got, words := o.Status.Effect, ""
	for _, kind := range []string{conditionReady, conditionDelivered} {
		if c := meta.FindStatusCondition(o.Status.Conditions, kind); c != nil && c.ObservedGeneration == o.Generation {
			got, words = got+" "+c.Reason, words+c.Message+"\n"
		}
	}
	words = strings.ReplaceAll(words, "spiffe://example.org", "~")
	if got != want || slices.ContainsFunc(says, func(s string) bool { return !strings.Contains(words, s) }) {
		w.t.Errorf("%s is %q: %swant %q and %q", name, got, words, want, says)
	}
	return o
}

// rests expects that neither a day nor an event without news costs a request.
func (w *ruleWorld) rests() {
	w.t.Helper()
	w.settle()
	before := w.asked + w.member.asked + w.rules.asked
	w.enqueue("shop")
	w.later(24 * time.Hour)
	if n := w.asked + w.member.asked + w.rules.asked - before; n != 0 || len(w.queue) > 0 {
		w.t.Errorf("%d requests at rest, and the queue has %v", n, w.queue)
	}
}
