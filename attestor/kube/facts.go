package kube

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"
	"unique"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
)

// Facts are the properties of a pod that its token does not carry: its labels, its namespace's labels, and its owner.
// They come from the watch, or from a request if the watch has not delivered them yet. Only the facts that entries
// refer to (identity.Interest) are kept.

const (
	// maxFactBytes bounds the facts of one kind of object in one cluster. Further objects are requested each time.
	maxFactBytes = 128 << 20
	// factsTTL is how long facts stay valid without a running watch: as long as the tokens that the kubelets held when
	// it ended. A member that is cut off from an API server for longer must not rely on labels that old.
	factsTTL = time.Hour
	// maxAwaited bounds the ReplicaSets that pods name and that the watch has not delivered yet.
	maxAwaited = 10_000
)

// interest is an identity.Interest prepared for lookups. It is immutable.
type interest struct {
	pods, namespaces map[string]struct{} // keys of labels
	owners           bool
}

func newInterest(i identity.Interest) *interest {
	if i.Empty() {
		return nil
	}
	set := func(keys []string) map[string]struct{} {
		out := make(map[string]struct{}, len(keys))
		for _, k := range keys {
			out[k] = struct{}{}
		}
		return out
	}
	return &interest{pods: set(i.PodLabels), namespaces: set(i.NamespaceLabels), owners: i.Owners}
}

func (i *interest) equal(o *interest) bool {
	return i == o ||
		i != nil && o != nil && i.owners == o.owners && maps.Equal(i.pods, o.pods) &&
			maps.Equal(i.namespaces, o.namespaces)
}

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
	return f == o || f != nil && o != nil && f.under == o.under && f.owner == o.owner && f.labels.equal(o.labels)
}

func (f *facts) bytes() int {
	if f == nil {
		return 0
	}
	return 64 + f.labels.bytes() + 48*len(f.all)
}

// objectSet caches the facts of namespaces by name, or of ReplicaSets by UID.
type objectSet struct {
	mu      sync.RWMutex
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
	return f.watching || !f.lastContact.IsZero() && now.Sub(f.lastContact) < factsTTL
}

// get returns nil if the facts are unknown or stale.
func (s *objectSet) get(key string, under *interest, now time.Time) *facts {
	s.mu.Lock()
	defer s.mu.Unlock()
	f := s.all[key]
	if f == nil || f.under != under || !s.fresh.good(now) {
		if len(s.awaited) < maxAwaited {
			if s.awaited == nil {
				s.awaited = make(map[string]struct{})
			}
			s.awaited[key] = struct{}{}
		}
		return nil
	}
	return f
}

// put returns the previous facts, and whether a lookup of the key has missed.
func (s *objectSet) put(key string, f *facts) (old *facts, awaited bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	old = s.all[key]
	_, awaited = s.awaited[key]
	delete(s.awaited, key)
	if s.size += f.bytes() - old.bytes(); s.size > maxFactBytes {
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
	s.all, s.size, s.awaited, s.fresh = make(map[string]*facts), 0, nil, freshness{}
}

func (s *objectSet) setState(watching bool, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.fresh.set(watching, now)
}

// SetInterest sets, per kube cluster, the facts that entries refer to. A cluster whose interest is unchanged keeps its
// cache.
func (v *Verifier) SetInterest(in map[string]identity.Interest) {
	v.setMu.Lock()
	defer v.setMu.Unlock()
	v.interests = in
	for _, c := range v.clusters.Load().all {
		if c.api != nil {
			c.api.setInterest(newInterest(in[c.Name]))
		}
	}
}

// setInterest restarts the watches, because the cached facts do not cover a different interest.
func (a *apiServer) setInterest(i *interest) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.wants.Load().equal(i) {
		return
	}
	a.wants.Store(i)
	a.interestChanged.Notify()
}

// wanted returns the current interest, and a channel that is closed when it changes.
func (a *apiServer) wanted() (*interest, <-chan struct{}) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.wants.Load(), a.interestChanged.Changed()
}

// KnownFacts returns a pod's facts as selectors, from the cache alone. It returns false if the cache cannot answer.
func (v *Verifier) KnownFacts(cluster, namespace, podUID string) ([]identity.Selector, bool) {
	for _, c := range v.clusters.Load().all {
		if c.Name == cluster && c.api == nil {
			return nil, true
		}
		if c.Name == cluster {
			sel, err := c.api.facts(context.Background(),
				&Claims{Cluster: cluster, Namespace: namespace, PodUID: podUID}, nil)
			return sel, err == nil
		}
	}
	return nil, false
}

// Facts returns, as selectors, those facts of the claims' pod that entries refer to. On a cache miss it asks the API
// server. An error wraps identity.ErrUnavailable if the facts cannot be determined, and identity.ErrUnauthenticated if
// the pod is gone. The claims of a service account without a pod have only the labels of their namespace.
//
// A cluster without a kubeconfig has no facts. An entry that needs facts never matches there, and does not keep a pod
// from matching other entries.
func (v *Verifier) Facts(ctx context.Context, claims *Claims) ([]identity.Selector, error) {
	for _, c := range v.clusters.Load().all {
		if c.Name != claims.Cluster {
			continue
		}
		if c.api == nil {
			return nil, nil
		}
		client, err := c.api.client()
		if client == nil {
			client = &apiClient{fault: err}
		}
		return c.api.facts(ctx, claims, client)
	}
	return nil, fmt.Errorf("%w: Kubernetes cluster %q is no longer registered", identity.ErrUnavailable, claims.Cluster)
}

// facts uses only the cache if client is nil. An error then means that the facts are unknown.
func (a *apiServer) facts(ctx context.Context, c *Claims, client *apiClient) ([]identity.Selector, error) {
	want, now := a.wants.Load(), a.cfg.Now()
	if want == nil {
		// An entry needs facts, but SetInterest has not been called for it yet.
		return nil, fmt.Errorf(
			"%w: cannot check the pod's labels and owner yet, because this member is still loading a registration "+
				"entry. Try again, or use another member",
			identity.ErrUnavailable)
	}
	ctx, cancel := context.WithTimeout(ctx, a.cfg.RequestTimeout)
	defer cancel()
	pod := a.pods.facts(c.PodUID, want, now)
	if c.PodUID == "" && c.ServiceAccount != "" {
		pod = &facts{}
	}
	if pod == nil {
		m, err := a.getObject(ctx, client, "pods", c.Namespace, c.PodName)
		if apierrors.IsNotFound(err) || err == nil && string(m.UID) != c.PodUID {
			a.pods.remove(c.PodUID)
			return nil, errGone(c)
		}
		if err != nil {
			return nil, a.factsError(client, "a pod", "list on pods", err)
		}
		pod = podFacts(m, want)
	}
	out := pod.selectors(identity.SelectorPodLabel, identity.SelectorPodLabelKey)
	if len(want.namespaces) > 0 {
		ns := a.namespaces.get(c.Namespace, want, now)
		if ns == nil {
			m, err := a.getObject(ctx, client, "namespaces", "", c.Namespace)
			if err != nil {
				return nil, a.factsError(client, "a namespace", "get, list and watch on namespaces", err)
			}
			ns = namespaceFacts(m, want)
		}
		out = append(out, ns.selectors(identity.SelectorNSLabel, identity.SelectorNSLabelKey)...)
	}
	if want.owners && !pod.owner.none() {
		owners, err := a.owners(ctx, c.Namespace, pod.owner, want, client)
		if err != nil {
			return nil, err
		}
		out = append(out, owners...)
	}
	return identity.SortSelectors(out), nil
}

// owners returns the pod's controller and, if that is a ReplicaSet, the ReplicaSet's controller. It follows owner
// references, not names. If the ReplicaSet is gone or was replaced, the pod has no owners.
func (a *apiServer) owners(ctx context.Context, namespace string, o owner, want *interest,
	client *apiClient) ([]identity.Selector, error) {
	if o.kind.Value() != "ReplicaSet" {
		return []identity.Selector{o.selector()}, nil
	}
	set := a.replicaSets.get(o.uid.Value(), want, a.cfg.Now())
	if set == nil {
		m, err := a.getObject(ctx, client, "replicasets", namespace, o.name.Value())
		if saysAbsent(err, o.name.Value()) || (err == nil && string(m.UID) != o.uid.Value()) {
			return nil, nil
		}
		if err != nil {
			return nil, a.factsError(client, "a ReplicaSet", "get, list and watch on replicasets.apps", err)
		}
		set = replicaSetFacts(m, want)
	}
	out := []identity.Selector{o.selector()}
	if !set.owner.none() {
		out = append(out, set.owner.selector())
	}
	return out, nil
}

// saysAbsent reports whether an API server has answered that the named object does not exist. A proxy in front of it
// answers 404 too when it has lost its route, with a page of its own or a status about something else. Believing that
// would take the identities that pods have by their owner.
func saysAbsent(err error, name string) bool {
	status, ok := errors.AsType[*apierrors.StatusError](err)
	if !ok || !apierrors.IsNotFound(err) || apierrors.IsUnexpectedServerError(err) {
		return false
	}
	details := status.Status().Details
	return details != nil && details.Name == name
}

// getObject requests one object. It reports a finished pod as not found.
func (a *apiServer) getObject(ctx context.Context, client *apiClient,
	resource, namespace, name string) (*metav1.PartialObjectMetadata, error) {
	switch {
	case client == nil:
		return nil, identity.ErrUnavailable
	case client.fault != nil:
		return nil, client.fault
	}
	of := resources()[resource]
	r := client.meta.Resource(of)
	switch {
	case resource == "pods":
		var found *metav1.PartialObjectMetadata
		_, err := eachPage(ctx, metadataFrom(r.Namespace(namespace)), metav1.ListOptions{
			FieldSelector: "metadata.name=" + name + "," + unfinished,
		}, a.cfg.RequestTimeout, func(page []*metav1.PartialObjectMetadata) (isNew bool, err error) {
			if len(page) == 1 && page[0].Name == name {
				found = page[0]
			}
			return len(page) > 0, nil
		})
		switch {
		case apierrors.IsNotFound(err): // an API server sends an empty list, so this comes from a proxy in front of it
			err = errcode.Flatten(err)
		case err == nil && found == nil:
			err = apierrors.NewNotFound(of.GroupResource(), name)
		}
		return found, err
	case namespace == "":
		return r.Get(ctx, name, metav1.GetOptions{})
	}
	return r.Namespace(namespace).Get(ctx, name, metav1.GetOptions{})
}

func (a *apiServer) factsError(client *apiClient, what, right string, err error) error {
	if client == nil || client.fault != nil {
		return err
	}
	return fmt.Errorf("cannot evaluate the registration entries that select pods by label or ownerReference: %w",
		a.failure(client, "asking for the labels or the owner of "+what, right, err, ""))
}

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
