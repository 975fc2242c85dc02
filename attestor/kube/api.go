package kube

import (
	"cmp"
	"context"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/api/errcode"
)

// apiServer is what this member knows about one cluster's API server. Each field has its own lock, if it needs one.
type apiServer struct {
	cfg     Config
	cluster string

	// The members reach the API server with a kubeconfig, unless the cluster is joined.
	kubeconfig *kubeconfigAccess
	joined     *joinedAccess // nil unless the cluster is joined

	// The watches fill these caches with the facts that entries refer to.
	interest    currentInterest
	pods        *podSet
	namespaces  objectSet // by name
	replicaSets objectSet // by UID

	own           *keySource // the keys that it publishes; fetched on demand
	issuerHistory issuerHistory

	answers      recentAnswers
	reviews      reviewHealth
	vaultReviews vaultReviews
}

func newAPIServer(cfg Config, cluster, kubeconfig string) *apiServer {
	a := &apiServer{cfg: cfg, cluster: cluster, pods: newPodSet(cfg.MaxTombstones), vaultReviews: newVaultReviews()}
	a.kubeconfig = &kubeconfigAccess{cfg: cfg, cluster: cluster, path: kubeconfig, answered: a.noteAnswer}
	a.own = &keySource{cfg: cfg, cluster: cluster, url: ownKeys, kubeconfig: kubeconfig, api: a}
	a.namespaces.clear()
	a.replicaSets.clear()
	return a
}

// client fails only if the kubeconfig is unusable.
func (a *apiServer) client() (*apiClient, error) {
	if a.joined != nil {
		return a.joined.client, nil
	}
	return a.kubeconfig.client()
}

// status describes the watch of the pods. A problem with the kubeconfig outranks the watch's own fault.
func (a *apiServer) status() (watching bool, pods int, fault error) {
	watching, pods, fault = a.pods.status()
	return watching, pods, cmp.Or(a.kubeconfig.fault(), a.kubeconfig.warning(), fault)
}

// podExists asks the API server whether the pod exists, has not finished, and is not overdue to terminate.
func (a *apiServer) podExists(ctx context.Context, namespace, name, podUID string) (bool, error) {
	client, err := a.client()
	if err != nil {
		return false, err
	}
	ctx, cancel := context.WithTimeout(ctx, a.cfg.RequestTimeout)
	defer cancel()
	pod, err := a.getObject(ctx, client, "pods", namespace, name)
	switch {
	case apierrors.IsNotFound(err):
		return false, nil
	case err != nil:
		return false, a.failure(client, "asking for a pod", "list on pods", err, "")
	}
	at, ending := endOf(pod)
	return string(pod.UID) == podUID && (!ending || a.cfg.Now().Before(at)), nil
}

// getObject requests one object. It reports a finished pod as not found.
func (a *apiServer) getObject(ctx context.Context, client *apiClient,
	resource, namespace, name string) (*metav1.PartialObjectMetadata, error) {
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
