package kube

import (
	"context"
	"errors"
	"fmt"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/identity"
)

// Facts are the properties of a pod that its token does not carry: its labels, its namespace's labels, and its owner.
// They come from the cache that the watches fill (factcache.go), or from a request if the cache lacks them.

// Facts returns, as selectors, those facts of the claims' pod that entries refer to. On a cache miss it asks the API
// server. An error wraps identity.ErrUnavailable if the facts cannot be determined, and identity.ErrUnauthenticated if
// the pod is gone. The claims of a service account without a pod have only the labels of their namespace.
//
// A cluster without a kubeconfig has no facts. An entry that needs facts never matches there, and does not keep a pod
// from matching other entries.
func (v *Verifier) Facts(ctx context.Context, claims *Claims) ([]identity.Selector, error) {
	return v.lookUpFacts(ctx, factLookup{claims: claims})
}

// KnownFacts is Facts from the cache alone. It returns false if the cache cannot answer.
func (v *Verifier) KnownFacts(cluster, namespace, podUID string) ([]identity.Selector, bool) {
	claims := &Claims{Cluster: cluster, Namespace: namespace, PodUID: podUID}
	selectors, err := v.lookUpFacts(context.Background(), factLookup{claims: claims, cacheOnly: true})
	return selectors, err == nil
}

func (v *Verifier) lookUpFacts(ctx context.Context, l factLookup) ([]identity.Selector, error) {
	for _, c := range v.clusters.Load().all {
		if c.Name != l.claims.Cluster {
			continue
		}
		if c.api == nil {
			return nil, nil
		}
		l.api, l.want = c.api, c.api.interest.get()
		return l.selectors(ctx)
	}
	return nil, fmt.Errorf("%w: Kubernetes cluster %q is no longer registered",
		identity.ErrUnavailable, l.claims.Cluster)
}

// factLookup finds the facts of one pod.
type factLookup struct {
	claims    *Claims
	cacheOnly bool // a cache miss is an error, and causes no request

	api  *apiServer // of the claims' cluster
	want *interest
}

func (l factLookup) selectors(ctx context.Context) ([]identity.Selector, error) {
	if l.want == nil { // an entry needs facts, but SetInterest has not been called for it yet
		return nil, fmt.Errorf("%w: cannot check the pod's labels and owner yet, because this member is still loading "+
			"a registration entry. Try again, or use another member", identity.ErrUnavailable)
	}
	ctx, cancel := context.WithTimeout(ctx, l.api.cfg.RequestTimeout)
	defer cancel()

	pod, err := l.pod(ctx)
	if err != nil {
		return nil, err
	}
	out := pod.selectors(identity.SelectorPodLabel, identity.SelectorPodLabelKey)

	if len(l.want.namespaces) > 0 {
		namespace, err := l.namespace(ctx)
		if err != nil {
			return nil, err
		}
		out = append(out, namespace.selectors(identity.SelectorNSLabel, identity.SelectorNSLabelKey)...)
	}

	if l.want.owners && !pod.owner.none() {
		owners, err := l.owners(ctx, pod.owner)
		if err != nil {
			return nil, err
		}
		out = append(out, owners...)
	}
	return identity.SortSelectors(out), nil
}

func (l factLookup) pod(ctx context.Context) (*facts, error) {
	a, c := l.api, l.claims
	if c.PodUID == "" && c.ServiceAccount != "" { // the token is not bound to a pod
		return &facts{}, nil
	}
	if f, ok := a.pods.facts(c.PodUID, l.want, a.cfg.Now()); ok {
		return f, nil
	}

	m, err := l.fetch(ctx, podKind, c.Namespace, c.PodName)
	if errors.Is(err, errAbsent) || (err == nil && string(m.UID) != c.PodUID) {
		a.pods.remove(c.PodUID)
		return nil, errGone(c)
	}
	if err != nil {
		return nil, err
	}
	return podFacts(m, l.want), nil
}

func (l factLookup) namespace(ctx context.Context) (*facts, error) {
	if f, ok := l.api.namespaces.get(l.claims.Namespace, l.want, l.api.cfg.Now()); ok {
		return f, nil
	}

	m, err := l.fetch(ctx, namespaceKind, "", l.claims.Namespace)
	if err != nil {
		return nil, err
	}
	return namespaceFacts(m, l.want), nil
}

// owners returns the pod's controller and, if that is a ReplicaSet, the ReplicaSet's controller. It follows owner
// references, not names. If the ReplicaSet is gone or was replaced, the pod has no owners.
func (l factLookup) owners(ctx context.Context, o owner) ([]identity.Selector, error) {
	out := []identity.Selector{o.selector()}
	if o.kind.Value() != "ReplicaSet" {
		return out, nil
	}

	set, ok := l.api.replicaSets.get(o.uid.Value(), l.want, l.api.cfg.Now())
	if !ok {
		m, err := l.fetch(ctx, replicaSetKind, l.claims.Namespace, o.name.Value())
		if errors.Is(err, errAbsent) || (err == nil && string(m.UID) != o.uid.Value()) {
			return nil, nil
		}
		if err != nil {
			return nil, err
		}
		set = replicaSetFacts(m, l.want)
	}

	if !set.owner.none() {
		out = append(out, set.owner.selector())
	}
	return out, nil
}

// objectKind describes a kind of object that has facts.
type objectKind struct {
	resource    string
	noun, right string // for messages
	mayBeAbsent bool   // a missing object is an answer, and not a failure
}

var (
	podKind        = objectKind{"pods", "a pod", "list on pods", true}
	namespaceKind  = objectKind{"namespaces", "a namespace", "get, list and watch on namespaces", false}
	replicaSetKind = objectKind{"replicasets", "a ReplicaSet", "get, list and watch on replicasets.apps", true}
)

var errAbsent = errors.New("the object does not exist")

// fetch requests an object that the cache lacks. It returns errAbsent if the kind may be absent and the object is.
func (l factLookup) fetch(ctx context.Context, kind objectKind,
	namespace, name string) (*metav1.PartialObjectMetadata, error) {
	if l.cacheOnly {
		return nil, identity.ErrUnavailable
	}
	client, err := l.api.client()
	if err != nil {
		return nil, err
	}

	m, err := l.api.getObject(ctx, client, kind.resource, namespace, name)
	if kind.mayBeAbsent && saysAbsent(err, name) {
		return nil, errAbsent
	}
	if err != nil {
		err = l.api.failure(client, "asking for the labels or the owner of "+kind.noun, kind.right, err, "")
		return nil, fmt.Errorf(
			"cannot evaluate the registration entries that select pods by label or ownerReference: %w", err)
	}
	return m, nil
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
