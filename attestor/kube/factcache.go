package kube

import (
	"maps"
	"slices"
	"sync"
	"time"
	"unique"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/identity"
)

const (
	// maxFactBytes bounds the facts of one kind of object in one cluster. Further objects are requested each time.
	maxFactBytes = 128 << 20
	// factsTTL is how long facts stay valid without a running watch: as long as the tokens that the kubelets held when
	// it ended. A member that is cut off from an API server for longer must not rely on labels that old.
	factsTTL = time.Hour
	// maxAwaited bounds the ReplicaSets that pods name and that the watch has not delivered yet.
	maxAwaited = 10_000
)

// labels holds those labels of one object that entries name. Their number has no limit of its own, because a new entry
// would then take the identities of pods that it does not match. The API server bounds an object's size.
type labels struct {
	all []label // sorted by key
}

type label struct{ key, value unique.Handle[string] }

func gather(in map[string]string, keys map[string]struct{}) labels {
	var out labels
	for _, k := range slices.Sorted(maps.Keys(keys)) {
		if v, ok := in[k]; ok {
			out.all = append(out.all, label{unique.Make(k), unique.Make(v)})
		}
	}
	return out
}

func (l labels) equal(o labels) bool { return slices.Equal(l.all, o.all) }

func (l labels) bytes() int {
	n := 0
	for _, x := range l.all {
		n += len(x.key.Value()) + len(x.value.Value())
	}
	return n
}

func (l labels) selectors(label, key string) []identity.Selector {
	var out []identity.Selector
	for _, x := range l.all {
		out = append(out, identity.Selector(label+":"+x.key.Value()+":"+x.value.Value()),
			identity.Selector(key+":"+x.key.Value()))
	}
	return out
}

// owner is the controller of an object. The zero value means that it has none.
type owner struct{ kind, name, uid unique.Handle[string] }

func (o owner) none() bool { return o == owner{} }

// builtin returns the API version of a built-in controller kind. A custom kind of the same name must not pass for one.
func builtin(kind string) (apiVersion string) {
	switch kind {
	case "ReplicaSet", "Deployment", "StatefulSet", "DaemonSet":
		return "apps/v1"
	case "Job", "CronJob":
		return "batch/v1"
	case "ReplicationController", "Node", "Pod", "Service":
		return "v1"
	}
	return ""
}

// controllerOf returns the object's controller, provided that a selector can express it.
func controllerOf(m *metav1.PartialObjectMetadata) owner {
	ref := metav1.GetControllerOfNoCopy(m)
	if ref == nil {
		return owner{}
	}
	if v := builtin(ref.Kind); v != "" && v != ref.APIVersion {
		return owner{}
	}
	if _, err := identity.ParseSelector(identity.SelectorPodOwner + ":" + ref.Kind + ":" + ref.Name); err != nil ||
		!isUID(string(ref.UID)) {
		return owner{}
	}
	return owner{unique.Make(ref.Kind), unique.Make(ref.Name), unique.Make(string(ref.UID))}
}

func (o owner) selector() identity.Selector {
	return identity.Selector(identity.SelectorPodOwner + ":" + o.kind.Value() + ":" + o.name.Value())
}

// facts holds the cached properties of one object. It is immutable.
type facts struct {
	under *interest // the interest that they were gathered for; they are incomplete for any other
	labels
	owner owner
}

func (f *facts) equal(o *facts) bool {
	if f == nil || o == nil {
		return f == o
	}
	return f.under == o.under && f.owner == o.owner && f.labels.equal(o.labels)
}

func (f *facts) bytes() int {
	if f == nil {
		return 0
	}
	return 64 + f.labels.bytes() + 48*len(f.all)
}

// podFacts returns nil if entries refer to no facts. The cache then keeps only the pod's UID.
func podFacts(m *metav1.PartialObjectMetadata, want *interest) *facts {
	if want == nil {
		return nil
	}
	f := &facts{under: want, labels: gather(m.Labels, want.pods)}
	if want.owners {
		f.owner = controllerOf(m)
	}
	return f
}

func namespaceFacts(m *metav1.PartialObjectMetadata, want *interest) *facts {
	return &facts{under: want, labels: gather(m.Labels, want.namespaces)}
}

func replicaSetFacts(m *metav1.PartialObjectMetadata, want *interest) *facts {
	return &facts{under: want, owner: controllerOf(m)}
}

// objectSet caches the facts of namespaces by name, or of ReplicaSets by UID.
type objectSet struct {
	mu      sync.Mutex
	all     map[string]*facts
	size    int
	fresh   freshness
	awaited map[string]struct{} // keys whose lookup missed
}

// freshness records the last contact with the API server.
type freshness struct {
	watching    bool
	lastContact time.Time // when the last watch ended, or the last list was read; zero: never
}

func (f *freshness) set(watching bool, now time.Time) {
	if f.watching && !watching {
		f.lastContact = now
	}
	f.watching = watching
}

func (f *freshness) good(now time.Time) bool {
	return f.watching || (!f.lastContact.IsZero() && now.Sub(f.lastContact) < factsTTL)
}

// get reports false if the facts are unknown or stale.
func (s *objectSet) get(key string, under *interest, now time.Time) (*facts, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if f, ok := s.all[key]; ok && f.under == under && s.fresh.good(now) {
		return f, true
	}
	if len(s.awaited) < maxAwaited {
		s.awaited[key] = struct{}{}
	}
	return nil, false
}

// put returns the previous facts, and whether a lookup of the key has missed.
func (s *objectSet) put(key string, f *facts) (old *facts, awaited bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	old = s.all[key]
	_, awaited = s.awaited[key]
	delete(s.awaited, key)
	s.size += f.bytes() - old.bytes()
	if s.size > maxFactBytes {
		s.size -= f.bytes()
		delete(s.all, key)
	} else {
		s.all[key] = f
	}
	return old, awaited
}

func (s *objectSet) remove(key string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.size -= s.all[key].bytes()
	delete(s.all, key)
}

// keepOnly drops the objects that a complete list did not contain.
func (s *objectSet) keepOnly(listed map[string]struct{}, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.fresh.lastContact = now
	for key, f := range s.all {
		if _, ok := listed[key]; !ok {
			s.size -= f.bytes()
			delete(s.all, key)
		}
	}
}

func (s *objectSet) clear() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.all, s.size, s.awaited, s.fresh = map[string]*facts{}, 0, map[string]struct{}{}, freshness{}
}

func (s *objectSet) setState(watching bool, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.fresh.set(watching, now)
}
